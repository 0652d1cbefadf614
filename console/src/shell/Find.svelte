<!-- @component Goes to a page, queue, exchange or connection by its name. -->
<script lang="ts">
  import { api, messageOf, session } from '../api';
  import Dialog from '../components/Dialog.svelte';
  import { visible } from '../lib/format';
  import { href, route, to } from '../lib/route.svelte';
  import { showsVhosts } from '../lib/vhosts.svelte';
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

  const pages = $derived(
    SECTIONS.filter(
      ({ title, tag }) => session.has(tag ?? 'management') && title.toLowerCase().includes(text.toLowerCase()),
    ).map(({ title, path }): Match => ({ name: title, kind: 'page', address: href([path]) })),
  );
  const matches = $derived([...pages.slice(0, 6), ...found.objects]);

  async function search(name: string): Promise<Match[]> {
    if (!name) return [];
    const query = { name, page: 1, page_size: 6, vhost: route.vhost, columns: 'name,vhost' };
    const [queues, exchanges, connections] = await Promise.all([
      api.get('/api/queues/{vhost}', query),
      api.get('/api/exchanges/{vhost}', query),
      api.get('/api/connections', { search: name, page: 1, page_size: 6 }),
    ]);
    const items = <T,>(list: T[] | { items: T[] }): T[] => (Array.isArray(list) ? list : list.items);
    const within = (kind: string, vhost: string): string => (showsVhosts() ? `${kind} in ${vhost}` : kind);
    return [
      ...items(queues).map(({ name, vhost }) => ({
        name,
        kind: within('queue', vhost),
        address: to.queue(vhost, name),
      })),
      ...items(exchanges).map(({ name, vhost }) => ({
        name,
        kind: within('exchange', vhost),
        address: to.exchange(vhost, name),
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
    placeholder="Name of a page, queue, exchange or connection"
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
