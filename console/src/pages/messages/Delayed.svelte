<script lang="ts">
  import { liveList } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { bytes, count, time } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import DelayedMessages from './DelayedMessages.svelte';
  import Readable from './Readable.svelte';

  const list = liveList('/api/delayed-exchanges/{vhost}', () => ({ vhost: route.vhost }), { pageSize: 10 });

  // The exchange with the most messages is opened, and stays open as the numbers change.
  $effect(() => {
    const [busiest] = list.data?.items.toSorted((a, b) => b.waiting - a.waiting) ?? [];
    if (busiest && !route.get('exchange')) route.set({ in: busiest.vhost, exchange: busiest.name });
  });
</script>

{#snippet empty()}
  <p>No exchange delays messages.</p>
  <p>Declare an exchange with the argument <code>x-delayed</code>, and publish with an <code>x-delay</code> header.</p>
{/snippet}

<Page title="Delayed" about="Messages that wait in an exchange until their x-delay has passed.">
  <List
    label="delayed exchanges"
    {list}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      {
        title: 'Exchange',
        as: 'name',
        sort: 'name',
        value: (e) => e.name,
        href: (e) => route.with({ in: e.vhost, exchange: e.name, after: undefined }),
      },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (e) => e.vhost, hidden: !showsVhosts() },
      { title: 'Next due', sort: 'next_due_at', value: (e) => e.next_due_at && time(Date.parse(e.next_due_at)) },
      { title: 'Waiting', as: count, sort: 'waiting', value: (e) => e.waiting },
      { title: 'Size', as: bytes, sort: 'waiting_bytes', value: (e) => e.waiting_bytes },
      { title: 'Overdue', as: count, sort: 'refused', value: (e) => e.refused, tone: () => 'warn' },
    ]}
    {empty}
  />
  {#if route.get('exchange')}
    {#key `${route.get('in')} ${route.get('exchange')}`}
      {const of = { vhost: route.get('in'), exchange: route.get('exchange') }}
      <Readable {of}><DelayedMessages {...of} /></Readable>
    {/key}
  {/if}
</Page>
