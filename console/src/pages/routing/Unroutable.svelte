<script lang="ts">
  import { liveList, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { count, exchangeName, rate, time } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';

  const list = liveList('/api/unroutable/{vhost}', () => ({ vhost: route.vhost }));
</script>

{#snippet status({ capture, dropped_rate, returned_rate }: Schema['UnroutableSummary'])}
  {#if dropped_rate}<span class="badge lost">Dropping {rate(dropped_rate)}</span>{/if}
  {#if returned_rate}<span class="badge warn">Returning {rate(returned_rate)}</span>{/if}
  {#if capture.active}<span class="badge in">Capturing</span>
  {:else if !dropped_rate && !returned_rate}<span class="badge muted">Idle</span>{/if}
{/snippet}

<Page
  title="Unroutable"
  about="Messages that matched no binding since the node started, by the exchange that they were published to."
>
  <List
    label="exchanges"
    {list}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      {
        title: 'Exchange',
        as: 'name',
        sort: 'name',
        value: (e) => exchangeName(e.name),
        href: (e) => to.unroutable(e.vhost, e.name),
      },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (e) => e.vhost, hidden: !showsVhosts() },
      { title: 'State', cell: status },
      { title: 'Most frequent key', as: 'name', value: (e) => e.top_key },
      { title: 'Dropped', as: count, sort: 'dropped', value: (e) => e.dropped, tone: () => 'lost' },
      { title: 'Returned', as: count, sort: 'returned', value: (e) => e.returned },
      { title: 'In capture queue', as: count, sort: 'capture.messages', value: (e) => e.capture.messages },
      { title: 'Last seen', as: time, sort: 'last_at', value: (e) => e.last_at },
    ]}
    empty="No message has been unroutable. When one matches no binding, its exchange and routing key appear here."
  />
</Page>
