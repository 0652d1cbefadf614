<!-- @component The dead letters of one queue, grouped by cause, and their replay. -->
<script lang="ts">
  import { onDestroy, untrack } from 'svelte';
  import { SvelteMap } from 'svelte/reactivity';
  import { api, live, rights, type Schema } from '../../api';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { count, exchangeName, plural, time, visible } from '../../lib/format';
  import { href, route, to } from '../../lib/route.svelte';
  import { Replay } from './replay.svelte';
  import ReplayStatus from './ReplayStatus.svelte';
  import { Scan } from './scan.svelte';

  type Group = Schema['DeadLetterGroup'];

  let { vhost, name }: { vhost: string; name: string } = $props();

  const TRIAL = 10;
  const FOLLOWED_MAX = 1000;
  /** The time for a consumer to reject a replayed message again. */
  const RECHECK_MS = 3000;

  const queue = live('/api/queues/{vhost}/{name}', () => ({ vhost, name, columns: 'messages_ready' }));
  const scan = new Scan((after) =>
    untrack(() => api.get('/api/queues/{vhost}/{name}/dead-letters', { vhost, name, after })),
  );
  const groups = $derived(merged(scan.parts?.flatMap((part) => part.groups) ?? []));
  const total = $derived(groups.reduce((sum, group) => sum + group.count, 0));
  const failedAgain = $derived(groups.reduce((sum, group) => sum + group.failed_again, 0));
  const ready = $derived(queue.data?.messages_ready ?? scan.scanned);

  const mayDefault = rights(() => ({ vhost, exchange: '' }));
  const writable = new SvelteMap<string, boolean>();
  const target = $derived(route.get('to') === 'exchange' ? 'exchange' : 'queue');
  const mayReplay = ({ cause }: Group) => (target === 'queue' ? mayDefault.write : writable.get(cause.exchange));
  const replay = new Replay();
  let recheck: number | undefined;
  onDestroy(() => clearTimeout(recheck));

  $effect(() => {
    if (target !== 'exchange') return;
    for (const { exchange } of groups.map((group) => group.cause)) {
      if (untrack(() => writable.has(exchange))) continue;
      writable.set(exchange, false);
      api.get('/api/rights/{vhost}', { vhost, exchange: exchange || 'amq.default' }).then(
        ({ write }) => writable.set(exchange, write),
        () => writable.delete(exchange),
      );
    }
  });

  // A short queue is cheap to scan, so its groups follow its length.
  $effect(() => {
    if (ready > FOLLOWED_MAX || ready === untrack(() => scan.scanned)) return;
    untrack(() => scan.parts && !scan.isBusy && !replay.isRunning && void scan.restart());
  });

  function keyOf({ cause }: Group): string {
    return JSON.stringify(cause);
  }

  /** Adds up the groups of several parts of the queue. */
  function merged(all: Group[]): Group[] {
    const sums: Record<string, Group> = {};
    for (const one of all) {
      const sum = (sums[keyOf(one)] ??= { cause: one.cause, count: 0, failed_again: 0, from_clients: 0 });
      for (const field of ['count', 'failed_again', 'from_clients'] as const) sum[field] += one[field];
      sum.oldest_at = [sum.oldest_at, one.oldest_at].filter(Boolean).sort()[0];
    }
    return Object.values(sums).sort((a, b) => b.count - a.count);
  }

  async function start(group: Group | undefined, limit?: number): Promise<void> {
    clearTimeout(recheck);
    const expected = limit ?? group?.count ?? (scan.next ? ready : total);
    await replay.run(
      { vhost, name },
      { to: target, cause: group?.cause, count: scan.next ? limit : expected },
      expected,
    );
    recheck = setTimeout(() => scan.restart(), RECHECK_MS);
    await scan.restart();
  }
</script>

{#snippet reason({ cause, failed_again, from_clients }: Group)}
  <span class="badge dead">{visible(cause.reason.slice(0, 30))}</span>
  {#if failed_again}<span class="badge lost">{count(failed_again)} failed again</span>{/if}
  {#if from_clients}<span class="badge warn">x-death set by a client</span>{/if}
{/snippet}

{#snippet buttons(group: Group)}
  {#if mayReplay(group)}
    {#if group.count > TRIAL}
      <button disabled={replay.isRunning} onclick={() => start(group, TRIAL)}>Try {TRIAL} first</button>
    {/if}
    <button disabled={replay.isRunning} onclick={() => start(group)}>
      Replay {scan.next ? 'group' : count(group.count)}
    </button>
  {/if}
{/snippet}

<Page title={name} parent={{ title: 'Dead letters', href: href(['dead-letters']) }}>
  {#snippet badges()}{#if queue.data}<span class="muted">{plural(ready, 'ready message')}</span>{/if}{/snippet}
  {#snippet actions()}
    <a class="button" href={to.queue(vhost, name, scan.parts && { tab: 'messages' })}>
      {scan.parts ? 'Browse messages' : 'Open queue'}
    </a>
    <button onclick={() => scan.restart()}>Refresh</button>
    {#if groups.some(mayReplay)}
      <button class="primary" disabled={replay.isRunning} onclick={() => start(undefined)}>
        Replay all {scan.next ? '' : count(total)}
      </button>
    {/if}
  {/snippet}

  {#if scan.error}
    <p class="notice warn" role="alert">
      {queue.error?.status === 404
        ? 'This queue does not exist.'
        : `The dead letters cannot be shown: ${visible(scan.error)}`}
    </p>
  {/if}
  <ReplayStatus {replay} />
  {#if failedAgain}
    <p class="notice warn" role="status">
      {plural(failedAgain, 'message')} came back after a replay. Fix the cause before you replay more.
    </p>
  {/if}
  {#if groups.length}
    <div class="row">
      <label class="row">
        <b>Replay to</b>
        <select value={target} onchange={(event) => route.set({ to: event.currentTarget.value })}>
          <option value="queue">The original queue</option>
          <option value="exchange">The original exchange</option>
        </select>
      </label>
      {#if target === 'exchange'}
        <p class="warn">
          Every queue that matches the routing key gets a copy, even if it processed the message before.
        </p>
      {:else if mayDefault.write}
        <p class="muted">Each message moves to the queue that dead-lettered it. No other queue gets a copy.</p>
      {:else}
        <p class="muted">This needs write permission on the default exchange (amq.default).</p>
      {/if}
    </div>
  {/if}
  {#if scan.parts}
    <Table
      label="Dead letters by cause"
      rows={groups}
      key={keyOf}
      columns={[
        {
          title: 'Original queue',
          as: 'name',
          value: (g) => g.cause.queue,
          href: (g) => to.queue(vhost, g.cause.queue),
        },
        { title: 'Reason', cell: reason },
        {
          title: 'Exchange',
          as: 'name',
          value: (g) => exchangeName(g.cause.exchange),
          href: (g) => to.exchange(vhost, g.cause.exchange),
        },
        { title: 'Routing key', as: 'name', value: (g) => g.cause.routing_key },
        { title: 'Oldest', value: (g) => g.oldest_at && time(Date.parse(g.oldest_at)) },
        {
          title: 'Messages',
          as: count,
          value: (g) => g.count,
          href: (g) => to.queue(vhost, name, { tab: 'messages', cause: keyOf(g) }),
        },
        { title: '', cell: buttons },
      ]}
      empty={scan.next ? 'No dead letters so far.' : 'This queue has no dead letters.'}
    />
    {#if scan.next}
      <div class="row">
        <p class="muted">
          These counts cover the first {count(scan.scanned)} of {plural(ready, 'message')}. A replay covers the whole
          queue.
        </p>
        <button class="small" aria-disabled={scan.isBusy} onclick={() => scan.isBusy || scan.more()}>
          Continue scanning
        </button>
      </div>
    {:else if scan.scanned > total}
      <p class="muted">A replay leaves {plural(scan.scanned - total, 'message')} without an x-death header in place.</p>
    {/if}
  {:else if !scan.error}
    <p class="empty" aria-busy="true">Loading…</p>
  {/if}
</Page>
