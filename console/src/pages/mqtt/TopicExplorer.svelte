<!-- @component The topics and messages of one filter. Create it again for another virtual host or filter. -->
<script lang="ts">
  import { onDestroy, untrack, type Snippet } from 'svelte';
  import { session } from '../../api';
  import Table from '../../components/Table.svelte';
  import { bytes, count, plural, time, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import PayloadPreview from './PayloadPreview.svelte';
  import { Subscription, type Message } from './subscription.svelte';
  import { LEVELS_MAX, TopicTree } from './topic-tree.svelte';
  import TopicRows from './TopicRows.svelte';
  import TopicValue from './TopicValue.svelte';

  let { vhost, filter, children }: { vhost: string; filter: string; children: Snippet } = $props();

  const RECENT_MAX = 50;

  type Numbered = Message & { number: number };

  const selected = $derived(route.get('topic'));
  let recent = $state.raw<Numbered[]>([]);

  const [tree, subscription] = untrack(() => {
    // The server lists whole subtrees by level. For other filters, the subscription delivers the retained messages.
    const prefix = session.has('monitoring') ? /^((?:[^+#]*\/)?)#$/.exec(filter)?.[1] : undefined;
    const tree = new TopicTree(vhost, prefix, selected);
    const listener = { onstart: () => void tree.reload(), onmessages };
    return [tree, new Subscription(vhost, { filters: [filter], retained: prefix === undefined }, listener)] as const;
  });
  const rows = $derived(tree.rows);

  function onmessages(messages: Message[]): void {
    tree.selected = selected;
    tree.add(messages);
    const newest = messages.slice(-RECENT_MAX).reverse();
    const numbered = newest.map((message, at) => ({ ...message, number: subscription.received - at }));
    recent = [...numbered, ...recent].slice(0, RECENT_MAX);
  }

  onDestroy(() => subscription.close());
</script>

<svelte:window onpagehide={() => subscription.release()} />

{#snippet preview(message: Numbered)}<PayloadPreview {message} />{/snippet}

{#if subscription.error}
  <p class="notice warn" role="alert">
    <b>Not subscribed, so values are not updated:</b>
    {visible(subscription.error)}
  </p>
{/if}
{#if subscription.dropped}
  <p class="notice warn">
    <b>{plural(subscription.dropped, 'message')} came too fast for this page</b>, so some values may be missing or old.
    Other subscribers are not affected. Use a narrower filter.
  </p>
{/if}
{#if tree.isFull}
  <p class="notice warn">
    The tree has {count(LEVELS_MAX)} entries, so new topics are left out. Use a narrower filter.
  </p>
{/if}
<div class="columns explorer">
  <section class="card">
    <div class="row">
      <h2>Topics</h2>
      {#if subscription.isActive}<span class="badge ok">Subscribed</span>{/if}
      <span class="muted small end">{plural(subscription.received, 'message')} received</span>
    </div>
    {#if subscription.gap}
      <p class="muted small">
        This page was not subscribed from {time(subscription.gap.from).slice(11)} to {time(
          subscription.gap.until,
        ).slice(11)}.
      </p>
    {/if}
    {#if tree.error}<p class="notice warn" role="alert">{visible(tree.error)}</p>{/if}
    {#if rows.length}
      <TopicRows {rows} {selected} />
    {:else if tree.isLoading}
      <p class="empty" aria-busy="true">Loading…</p>
    {:else if !tree.error && !subscription.error}
      <p class="empty">No retained message matches this filter. Topics appear here as clients publish to them.</p>
    {/if}
  </section>
  <div class="stack">
    {#if selected}<TopicValue topic={selected} values={tree.find(selected)} />{/if}
    {@render children()}
  </div>
</div>
<h2>Latest messages</h2>
<Table
  label="Latest messages"
  rows={recent}
  key={(m) => String(m.number)}
  columns={[
    { title: 'Topic', as: 'name', value: (m) => m.topic, href: (m) => route.with({ topic: m.topic }) },
    { title: 'Received', value: (m) => time(m.received_at).slice(11) },
    { title: 'Payload', cell: preview },
    { title: 'Size', as: bytes, value: (m) => m.payload_bytes },
    { title: 'QoS', value: (m) => String(m.qos) },
    { title: 'Retain', value: (m) => (m.retain ? 'Yes' : 'No') },
  ]}
  empty="No message has been received since this page was opened."
/>

<style>
  .explorer {
    align-items: start;
  }
</style>
