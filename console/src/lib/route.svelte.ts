// The page's address, which holds the whole view: `#/queues/VHOST/NAME?tab=messages`.

type Query = Record<string, string | number | undefined>;

function decoded(part: string): string {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function withQuery(path: string, query: Query): string {
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== '');
  return given.length
    ? `${path}?${given.map(([name, value]) => `${name}=${encodeURIComponent(value ?? '')}`).join('&')}`
    : path;
}

class Route {
  #hash = $state(location.hash);
  /** The address without its query. */
  readonly path = $derived(this.#hash.split('?')[0] || '#/');
  readonly parts = $derived(this.path.slice(2).split('/').map(decoded));
  readonly #query: Query = $derived(Object.fromEntries(new URLSearchParams(this.#hash.slice(this.path.length))));
  /** The virtual host that lists are limited to. */
  readonly vhost = $derived(this.get('vhost') || undefined);

  constructor() {
    addEventListener('hashchange', () => (this.#hash = location.hash));
  }

  /** A query parameter, or the empty string. */
  get(name: string): string {
    return String(this.#query[name] ?? '');
  }

  /** This page's address with some parameters changed; undefined removes one. */
  with(changes: Query): string {
    return withQuery(this.path, { ...this.#query, ...changes });
  }

  /** Changes parameters without adding to the browser's history. */
  set(changes: Query): void {
    history.replaceState(null, '', this.with(changes));
    this.#hash = location.hash;
  }

  go(address: string): void {
    location.hash = address;
  }
}

export const route = new Route();

/** The address of a page. It keeps the selected virtual host unless `query` has one. */
export function href(parts: string[], query: Query = {}): string {
  return withQuery(`#/${parts.map(encodeURIComponent).join('/')}`, { vhost: route.vhost, ...query });
}

export const to = {
  queue: (vhost: string, name: string, query?: Query) => href(['queues', vhost, name], query),
  exchange: (vhost: string, name: string, query?: Query) => href(['exchanges', vhost, name || 'amq.default'], query),
  collection: (vhost: string, name: string) => href(['collections', vhost, name]),
  link: (vhost: string, id: string) => href(['links', vhost, id]),
  connection: (name: string) => href(['connections', name]),
  channel: (name: string) => href(['channels', name]),
  mqttSession: (vhost: string, clientId: string) => href(['mqtt-sessions', vhost, clientId]),
  user: (name: string) => href(['users', name]),
  vhost: (name: string) => href(['vhosts', name]),
  policy: (vhost: string, name: string, isOperator = false) =>
    href(['policies'], { vhost, q: name, tab: isOperator ? 'operator' : undefined }),
  explain: (vhost: string, exchange: string, key: string) => href(['explain'], { vhost, exchange, key }),
  unroutable: (vhost: string, exchange: string) => href(['unroutable', vhost, exchange || 'amq.default']),
  deadLetters: (vhost: string, queue: string) => href(['dead-letters', vhost, queue]),
};
