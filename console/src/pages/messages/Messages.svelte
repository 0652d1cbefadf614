<!-- @component The message browser. It peeks, so the queue does not change. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { SvelteSet } from 'svelte/reactivity';
  import { api, rights } from '../../api';
  import { stream } from '../../api/stream.svelte';
  import Filter from '../../components/Filter.svelte';
  import { count, plural, visible } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import GetMessages from './GetMessages.svelte';
  import MessageActions from './MessageActions.svelte';
  import MessageDetail from './MessageDetail.svelte';
  import MessageList from './MessageList.svelte';
  import { deathsOf } from './payload';
  import { Replay } from './replay.svelte';
  import ReplayStatus from './ReplayStatus.svelte';
  import { Scan } from './scan.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();

  const FILTERS = ['key', 'contains', 'header', 'property', 'size_min', 'cause'];
  const STATES = {
    ready: ['Ready', 'No messages are ready in this queue.'],
    unacknowledged: ['Unacked', 'No messages are unacknowledged.'],
    retrying: ['Waiting for retry', 'No messages are waiting for a retry.'],
  };

  // As text, so that selecting a message does not restart the scan.
  const filter = $derived(JSON.stringify(Object.fromEntries(FILTERS.map((one) => [one, route.get(one)]))));
  const isFiltered = $derived(FILTERS.some((one) => route.get(one)));
  const entryState = $derived(Object.keys(STATES).find((one) => one === route.get('state')) ?? 'ready');
  const scan = new Scan((after) => {
    void stream.changes;
    const options = { ...JSON.parse(filter), state: entryState, after, count: 50, truncate: 2048, encoding: 'base64' };
    return untrack(() => api.get('/api/queues/{vhost}/{name}/scan', { vhost, name, ...options }));
  });
  const messages = $derived(scan.parts?.flatMap((part) => part.messages) ?? []);
  const current = $derived(route.get('message') || messages[0]?.id);
  const hasDeadLetters = $derived(entryState === 'ready' && messages.some((message) => deathsOf(message).length));

  const mayReplay = rights(() => ({ vhost, exchange: '' }));
  const replay = new Replay();
  const ticked = new SvelteSet<string>();
  const ids = $derived(messages.map(({ id }) => id).filter((id) => ticked.has(id)));
  const isOpened = $derived(route.get('message') !== '');
  let isGetting = $state(false);
  let showsMore = $state(!!(route.get('property') || route.get('size_min')));

  /** On a narrow screen the message replaces the list, so it takes the focus. */
  function reveal(detail: HTMLElement): void {
    if (!isOpened || !matchMedia('(max-width: 1000px)').matches) return;
    detail.focus({ preventScroll: true });
    detail.scrollIntoView();
  }
</script>

<div class="row">
  <select
    aria-label="State"
    value={entryState}
    onchange={(event) => route.set({ state: event.currentTarget.value, message: undefined })}
  >
    {#each Object.entries(STATES) as [id, [title]] (id)}<option value={id}>{title}</option>{/each}
  </select>
  <Filter label="Payload text" parameter="contains" resets="message" />
  <Filter label="Routing key" parameter="key" resets="message" />
  <Filter label="Header=value" parameter="header" resets="message" />
  {#if showsMore}
    <Filter label="Property=value" parameter="property" resets="message" />
    <Filter label="Minimum bytes" parameter="size_min" resets="message" />
  {:else}
    <button class="quiet" onclick={() => (showsMore = true)}>More filters</button>
  {/if}
</div>
<div class="row">
  <p class="muted">
    {#if scan.parts && isFiltered}
      {plural(messages.length, 'match', 'matches')} in {count(scan.scanned)} scanned{route.get('cause')
        ? ', of one dead-letter group'
        : ''}.
      <a href={route.with(Object.fromEntries([...FILTERS, 'message'].map((one) => [one, undefined])))}>
        Clear the filter
      </a>
    {:else}
      Viewing messages here does not consume or change them.
    {/if}
  </p>
  <div class="row end">
    {#if ids.length}
      <button
        class="small primary"
        disabled={replay.isRunning}
        onclick={() => replay.run({ vhost, name }, { ids }, ids.length)}
      >
        Replay {count(ids.length)} selected
      </button>
    {/if}
    {#if hasDeadLetters}<a class="button small" href={to.deadLetters(vhost, name)}>Group dead letters</a>{/if}
    <button class="small" onclick={() => scan.restart()}>Refresh</button>
    <button class="small" onclick={() => (isGetting = true)}>Get messages…</button>
  </div>
</div>
{#if entryState === 'ready'}<MessageActions {vhost} {name} filter={JSON.parse(filter)} {current} />{/if}
<ReplayStatus {replay} />
{#if scan.error}<p class="notice warn" role="alert">{visible(scan.error)}</p>{/if}

<div class={['browser', { split: current, opened: isOpened }]} aria-busy={scan.isBusy}>
  <div class="stack found">
    {#if messages.length}
      <MessageList {messages} {current} ticked={hasDeadLetters && mayReplay.write ? ticked : undefined} />
    {:else if !scan.error}
      <p class="card empty">
        {#if !scan.parts}Loading…
        {:else if scan.next}No match so far.
        {:else if isFiltered}No message matches the filter. A routing key must match whole, with * for one word and #
          for any number.
        {:else}{STATES[entryState as keyof typeof STATES][1]}{/if}
      </p>
    {/if}
    {#if scan.next}
      <button aria-disabled={scan.isBusy} onclick={() => scan.isBusy || scan.more()}>
        {isFiltered ? 'Continue scanning' : 'Show more'}
      </button>
    {/if}
  </div>
  {#if current}
    <div class="detail" tabindex="-1" {@attach reveal}>
      <MessageDetail {vhost} {name} id={current} listed={messages.find(({ id }) => id === current)} />
    </div>
  {/if}
</div>
{#if isGetting}<GetMessages {vhost} {name} onclose={() => (isGetting = false)} />{/if}

<style>
  .browser {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    align-items: start;
    gap: 16px;
  }

  .detail {
    scroll-margin-top: 64px;
  }

  .found {
    gap: 8px;
  }

  .empty {
    padding-block: 36px;
  }

  @media (min-width: 1001px) {
    .split {
      grid-template-columns: minmax(0, 2fr) minmax(0, 3fr);
    }
  }

  /* There is room for either the list or one message. */
  @media (max-width: 1000px) {
    .opened .found,
    .browser:not(.opened) .detail {
      display: none;
    }
  }
</style>
