<script lang="ts">
  import { liveList } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { bytes, count, rate } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import StreamOffsets from './StreamOffsets.svelte';

  const list = liveList('/api/queues/{vhost}', () => ({ vhost: route.vhost, streams: 'only' }), { pageSize: 20 });
</script>

{#snippet empty()}
  <p>There are no streams.</p>
  <p>Declare a durable queue with the argument <code>x-queue-type=stream</code>.</p>
{/snippet}

<Page title="Streams" about="Reading removes nothing from a stream, so watch its consumers' lag instead of its length.">
  {#if list.data?.total_count !== 0}
    <StreamOffsets vhost={route.vhost} />
    <h2>All streams</h2>
  {/if}
  <List
    label="streams"
    {list}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: (s) => s.name, href: (s) => to.queue(s.vhost, s.name) },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (s) => s.vhost, hidden: !showsVhosts() },
      {
        title: 'Retained',
        as: count,
        sort: 'messages',
        value: (s) => s.messages,
        href: (s) => to.queue(s.vhost, s.name, { tab: 'messages' }),
      },
      { title: 'Size', as: bytes, sort: 'message_bytes', value: (s) => s.message_bytes },
      {
        title: 'Incoming',
        as: rate,
        sort: 'message_stats.publish_details.rate',
        value: (s) => s.message_stats?.publish_details?.rate,
      },
      {
        title: 'Readers',
        as: count,
        sort: 'consumers',
        value: (s) => s.consumers,
        href: (s) => to.queue(s.vhost, s.name, { tab: 'consumers' }),
      },
      { title: 'Largest reader lag', as: count, sort: 'offset_lag', value: (s) => s.offset_lag },
    ]}
    {empty}
  />
</Page>
