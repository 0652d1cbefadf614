<!-- @component Goes to a page, queue, stream, exchange, collection, link or connection by its name. -->
<script lang="ts">
  import { api, messageOf, session } from '../api';
  import type { Tag } from '../api/session.svelte';
  import Dialog from '../components/Dialog.svelte';
  import { visible } from '../lib/format';
  import { href, route, to } from '../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../lib/vhosts.svelte';
  import { SECTIONS } from './pages';

  interface Match {
    name: string;
    kind: string;
    address: string;
  }

  let { onclose }: { onclose: () => void } = $props();

  let text = $state('');
  let found = $state.raw<{ text: string; objects: Match[]; error?: string }>({ text: '', objects: [] });
  let chosen = $state(0);
  let isEnterPending = false;

  const PER_KIND = 6;
  const VHOSTS_MAX = 20;
  /** Names that the navigation does not show, each with its page and tab. */
  const OTHER_PAGES: { title: string; path: string; tab?: string; tag?: Tag }[] = [
    { title: 'Overview', path: '' },
    { title: 'Shovels', path: 'links' },
    { title: 'Federation upstreams', path: 'links' },
    { title: 'MQTT bridges', path: 'links' },
    { title: 'Ingest rules', path: 'collections' },
    { title: 'Operator policies', path: 'policies', tab: 'operator' },
    { title: 'Permissions', path: 'users', tag: 'administrator' },
    { title: 'Parameters', path: 'definitions', tab: 'parameters', tag: 'administrator' },
  ];

  const has = (name: string, part: string): boolean => name.toLowerCase().includes(part.toLowerCase());
  const items = <T,>(list: T[] | { items: T[] }): T[] => (Array.isArray(list) ? list : list.items);
  const within = (kind: string, vhost: string): string => (showsVhosts() ? `${kind} in ${vhost}` : kind);

  const pages = $derived(
    [...(SECTIONS as typeof OTHER_PAGES), ...OTHER_PAGES]
      .filter(({ title, tag }) => session.has(tag ?? 'management') && has(title, text))
      .map(({ title, path, tab }): Match => ({ name: title, kind: 'page', address: href([path], { tab }) })),
  );
  const matches = $derived([...pages.slice(0, PER_KIND), ...found.objects]);

  /** Collections are listed by virtual host, so they are read once: the current one's, and of those with rules. */
  async function readCollections(): Promise<Match[]> {
    const page = { page: 1, page_size: 500 };
    const rules = route.vhost ? [] : items(await api.get('/api/ingest-rules', { ...page, columns: 'vhost' }));
    const vhosts = [...new Set([currentVhost(), ...rules.map(({ vhost }) => vhost)])];
    const lists = vhosts.slice(0, VHOSTS_MAX).map(async (vhost) => {
      if (typeof vhost !== 'string') return [];
      const all = await api.get('/api/collections/{vhost}', { ...page, vhost, columns: 'name' });
      return items(all).map(({ name }) => ({
        name,
        kind: within('collection', vhost),
        address: to.collection(vhost, name),
      }));
    });
    return (await Promise.allSettled(lists)).flatMap((list) => (list.status === 'fulfilled' ? list.value : []));
  }

  let collections: Promise<Match[]> | undefined;

  async function search(name: string): Promise<Match[]> {
    if (!name) return [];
    const query = { page: 1, page_size: PER_KIND, vhost: route.vhost };
    collections ??= readCollections().catch(() => []);
    // A database that lags must not hold up the other results.
    const patience = new Promise<Match[]>((resolve) => setTimeout(() => resolve([]), 2000));
    const [queues, exchanges, stored, links, connections] = await Promise.all([
      api.get('/api/queues/{vhost}', { ...query, name, columns: 'name,vhost,type' }),
      api.get('/api/exchanges/{vhost}', { ...query, name, columns: 'name,vhost' }),
      Promise.race([collections, patience]),
      api.get('/api/links/{vhost}', { ...query, name }),
      api.get('/api/connections', { search: name, page: 1, page_size: PER_KIND }),
    ]);
    return [
      ...items(queues).map(({ name, vhost, type }) => ({
        name,
        kind: within(type === 'stream' ? type : 'queue', vhost),
        address: to.queue(vhost, name),
      })),
      ...items(exchanges).map(({ name, vhost }) => ({
        name,
        kind: within('exchange', vhost),
        address: to.exchange(vhost, name),
      })),
      ...stored.filter((one) => has(one.name, name)).slice(0, PER_KIND),
      ...items(links).map(({ name, vhost, id, kind, upstream }) => ({
        name,
        kind: within(upstream ? `link from ${upstream}` : kind.replace('_', ' '), vhost),
        address: to.link(vhost, id),
      })),
      ...items(connections).map((one) => ({
        name: String(one.client_properties.connection_name ?? one.name),
        kind: 'connection',
        address: to.connection(one.name),
      })),
    ];
  }

  $effect(() => {
    const asked = text;
    const timer = setTimeout(async () => {
      const result = await search(asked).then(
        (objects) => ({ objects }),
        (error: unknown) => ({ objects: [], error: messageOf(error) }),
      );
      if (asked !== text) return;
      [found, chosen] = [{ text: asked, ...result }, 0];
      if (isEnterPending) open(matches[0]);
      isEnterPending = false;
    }, 120);
    return () => clearTimeout(timer);
  });

  function open(match: Match | undefined): void {
    if (!match) return;
    route.go(match.address);
    onclose();
  }

  function onkeydown(event: KeyboardEvent): void {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) chosen = (chosen + step + matches.length) % Math.max(1, matches.length);
    else if (event.key !== 'Enter') return;
    else if (found.text === text) open(matches[chosen]);
    else isEnterPending = true;
    event.preventDefault();
  }
</script>

<Dialog title="Find" {onclose}>
  <input
    role="combobox"
    aria-label="Name"
    aria-expanded="true"
    aria-controls="matches"
    aria-activedescendant={matches.length ? `match-${chosen}` : undefined}
    placeholder="Page, queue, stream, exchange, collection, link or connection"
    spellcheck="false"
    bind:value={text}
    {onkeydown}
  />
  <div id="matches" role="listbox" aria-label="Matches">
    {#each matches as match, at (at)}
      <a
        id="match-{at}"
        role="option"
        tabindex="-1"
        aria-selected={at === chosen}
        href={match.address}
        onclick={onclose}
      >
        <bdi>{visible(match.name)}</bdi><span class="muted small">{visible(match.kind)}</span>
      </a>
    {/each}
  </div>
  {#if found.error ?? !matches.length}<p class="muted">
      {found.error ?? `Nothing has this name${route.vhost ? ` in virtual host ${visible(route.vhost)}` : ''}.`}
    </p>{/if}
</Dialog>

<style>
  a {
    display: flex;
    align-items: center;
    justify-content: space-between;
    gap: 12px;
    padding: 6px 10px;
    border-radius: 6px;
    color: var(--text);
    overflow-wrap: anywhere;
  }

  a:hover,
  a[aria-selected='true'] {
    background: var(--sunken);
    text-decoration: none;
  }
</style>
