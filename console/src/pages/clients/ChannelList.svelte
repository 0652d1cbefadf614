<script lang="ts">
  import type { Schema } from '../../api';
  import type { LiveList } from '../../api/live.svelte';
  import List from '../../components/List.svelte';
  import { count, rate } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import ClientName from './ClientName.svelte';
  import { modeOf } from './clients';

  type Channel = Schema['Channel'];

  let { list, ofOneConnection = false }: { list: LiveList<Channel>; ofOneConnection?: boolean } = $props();

  const RATES = [
    ['Publish', 'publish'],
    ['Unroutable', 'drop_unroutable'],
    ['Deliver', 'deliver_get'],
    ['Ack', 'ack'],
  ] as const;
</script>

{#snippet client({ client_name, connection_details, number, name }: Channel)}
  <ClientName name={client_name} connection={connection_details.name} channel={number} href={to.channel(name)} />
{/snippet}

<List
  label="channels"
  {list}
  key={({ name }) => name}
  columns={[
    {
      title: 'Channel',
      sort: ofOneConnection ? 'number' : 'client_name',
      value: (c) => `${c.client_name ?? ''} ${c.name}`.trim(),
      cell: client,
    },
    {
      title: 'Virtual host',
      as: 'name',
      sort: 'vhost',
      value: (c) => c.vhost,
      hidden: ofOneConnection || !showsVhosts(),
    },
    { title: 'User', as: 'name', sort: 'user', value: (c) => c.user, hidden: ofOneConnection },
    { title: 'Mode', sort: 'confirm', value: modeOf },
    { title: 'Consumers', as: count, sort: 'consumer_count', value: (c) => c.consumer_count, hidden: !ofOneConnection },
    { title: 'Prefetch', as: count, sort: 'prefetch_count', value: (c) => c.prefetch_count },
    { title: 'Unacked', as: count, sort: 'messages_unacknowledged', value: (c) => c.messages_unacknowledged },
    { title: 'Unconfirmed', as: count, sort: 'messages_unconfirmed', value: (c) => c.messages_unconfirmed },
    ...RATES.map(([title, counter]) => ({
      title,
      as: rate,
      sort: `message_stats.${counter}_details.rate`,
      value: (c: Channel) => c.message_stats?.[`${counter}_details`]?.rate,
      tone: () => counter === 'drop_unroutable' && 'lost',
    })),
  ]}
  empty="No channel is open. AMQP clients open channels on their connections to publish and consume."
/>
