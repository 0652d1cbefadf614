<script lang="ts">
  import { liveList, rights, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { Selection } from '../../components/selection.svelte';
  import { ageColumn } from '../../lib/age';
  import { count, growth, rate } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import AddQueue from './AddQueue.svelte';
  import type { Change } from './bulk';
  import BulkActions from './BulkActions.svelte';
  import BulkDialog from './BulkDialog.svelte';
  import Features from './Features.svelte';

  const list = liveList('/api/queues/{vhost}', () => ({ vhost: route.vhost }));
  const vhost = $derived(currentVhost());
  const may = rights(() => (vhost === undefined ? vhost : { vhost }));
  const key = ({ vhost, name }: Schema['Queue']): string => JSON.stringify([vhost, name]);
  const selection = new Selection(key);
  let isAdding = $state(false);
  let change = $state<Change>();
  /** The table has no room for a column that usually shows a second or two. */
  const hasOldUnacked = $derived(list.data?.items.some((queue) => (queue.oldest_unacknowledged_seconds ?? 0) >= 60));
</script>

{#snippet features(queue: Schema['Queue'])}<Features {queue} brief />{/snippet}
{#snippet selected()}<BulkActions {selection} onchoose={(chosen) => (change = chosen)} />{/snippet}

<Page title="Queues">
  {#snippet actions()}
    {#if may.configure}<button class="primary" onclick={() => (isAdding = true)}>Add a queue</button>{/if}
  {/snippet}
  <List
    label="queues"
    {list}
    {key}
    {selection}
    {selected}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: (q) => q.name, href: (q) => to.queue(q.vhost, q.name) },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (q) => q.vhost, hidden: !showsVhosts() },
      { title: 'Type', sort: 'type', value: (q) => q.type },
      { title: 'Features', cell: features },
      { title: 'Consumers', as: count, sort: 'consumers', value: (q) => q.consumers },
      {
        title: 'Ready',
        as: count,
        sort: 'messages_ready',
        value: (q) => q.messages_ready,
        href: (q) => to.queue(q.vhost, q.name, { tab: 'messages' }),
      },
      { title: 'Unacked', as: count, sort: 'messages_unacknowledged', value: (q) => q.messages_unacknowledged },
      ageColumn('Oldest', 'ready'),
      { ...ageColumn<Schema['Queue']>('Oldest unacked', 'unacknowledged'), hidden: !hasOldUnacked },
      {
        title: 'Growth',
        as: growth,
        sort: 'growth_rate',
        value: (q) => q.growth_rate,
        tone: (q) => (q.growth_rate ?? 0) > 0 && q.type !== 'stream' && 'warn',
      },
      {
        title: 'Incoming',
        as: rate,
        sort: 'message_stats.publish_details.rate',
        value: (q) => q.message_stats?.publish_details?.rate,
      },
      {
        title: 'Deliver',
        as: rate,
        sort: 'message_stats.deliver_get_details.rate',
        value: (q) => q.message_stats?.deliver_get_details?.rate,
      },
      {
        title: 'Ack',
        as: rate,
        sort: 'message_stats.ack_details.rate',
        value: (q) => q.message_stats?.ack_details?.rate,
      },
    ]}
    empty="There are no queues. A queue appears here when a client declares it."
  />
</Page>
{#if change}<BulkDialog {selection} {change} onclose={() => (change = undefined)} />{/if}
{#if isAdding && vhost !== undefined}<AddQueue {vhost} onclose={() => (isAdding = false)} />{/if}
