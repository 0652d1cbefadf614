// Builds addresses of the HTTP API and sends requests to it.

export class ApiError extends Error {
  constructor(
    /** 0 if there was no response. */
    readonly status: number,
    readonly kind: string,
    reason: string,
  ) {
    super(reason);
  }

  static of(status: number, body: unknown): ApiError {
    const { error = '', reason = `The server responded with status ${status}.` } = (body ?? {}) as Record<
      string,
      string
    >;
    return new ApiError(status, error, reason);
  }

  /** The API spells a missing permission `not_authorised`, and a failed login `not_authorized`. */
  get isLoginRefused(): boolean {
    return this.status === 401 && this.kind === 'not_authorized';
  }
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

/** Fills in a path's parameters, and appends the others as its query. */
export function address(template: string, parameters: unknown = {}): string {
  const rest = new Map(Object.entries(parameters as Record<string, unknown>));
  const path = template.replace(/\/\{(\w+)\}/g, (_, name: string, at: number) => {
    const value = rest.get(name);
    rest.delete(name);
    if (value === undefined && name === 'vhost' && template.slice(at) === '/{vhost}') return '';
    const isExchange = /^\/api\/(exchanges|delays)\//.test(template) || name === 'source' || name === 'exchange';
    return `/${encodeURIComponent(value === '' && isExchange && name !== 'vhost' ? 'amq.default' : String(value ?? ''))}`;
  });
  const query = new URLSearchParams();
  for (const [name, value] of rest) {
    for (const one of [value].flat())
      if (one !== undefined && one !== null && one !== '') query.append(name, String(one));
  }
  return query.size ? `${path}?${query}` : path;
}

/** Sends a request. Throws an ApiError unless it succeeds. */
export async function send(path: string, options: RequestInit): Promise<Response> {
  // A browser removes these segments, so the request would act on another object.
  if (/\/\.{0,2}(\/|$)/.test(path.split('?')[0] ?? '')) {
    throw new ApiError(400, 'bad_request', 'A browser cannot send an empty name, "." or "..". Use menzil ctl instead.');
  }
  const response = await fetch(path.slice(1), { ...options, credentials: 'same-origin' }).catch(() => {
    throw new ApiError(
      0,
      'unreachable',
      'The server cannot be reached. Check whether the change was made, then try again.',
    );
  });
  if (!response.ok) throw ApiError.of(response.status, await response.json().catch(() => undefined));
  return response;
}

export async function jsonOf<T>(response: Response): Promise<T> {
  const text = await response.text();
  return (text ? JSON.parse(text) : undefined) as T;
}

/** The virtual hosts in a `Menzil-Missing-Vhosts` header, as text. */
export function missingNames(header: string | null | undefined): string | undefined {
  // Unlike decodeURIComponent, this accepts names that are not UTF-8.
  const decoded = (name: string) => new URLSearchParams(`name=${name.replace('+', '%2B')}`).get('name');
  return header ? header.split(',').map(decoded).join(', ') : undefined;
}
