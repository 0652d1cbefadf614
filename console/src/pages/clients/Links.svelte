<!-- @component The sessions and links of an AMQP 1.0 connection. -->
<script lang="ts">
  import { live } from '../../api';
  import Loaded from '../../components/Loaded.svelte';
  import Table from '../../components/Table.svelte';
  import { count } from '../../lib/format';
  import { to } from '../../lib/route.svelte';

  let { name }: { name: string } = $props();

  const sessions = live('/api/connections/{name}/sessions', () => ({ name }));
</script>

<Loaded of={sessions} what="sessions">
  {#snippet children(all)}
    <Table
      label="Links"
      rows={all.flatMap(({ channel_number: session, incoming_links, outgoing_links }) => [
        ...incoming_links.map((one) => ({ ...one, session, role: 'Sends', address: one.target_address ?? 'Any' })),
        ...outgoing_links.map((one) => ({ ...one, session, role: 'Receives', address: one.source_address })),
      ])}
      key={(one) => one.channel_name}
      columns={[
        { title: 'Link', as: 'name', value: (one) => one.link_name, href: (one) => to.channel(one.channel_name) },
        { title: 'Client', value: (one) => one.role },
        { title: 'Address', as: 'name', value: (one) => one.address },
        { title: 'Session', value: (one) => String(one.session) },
        { title: 'Credit', as: count, value: (one) => one.credit },
        { title: 'Delivery count', as: count, value: (one) => one.delivery_count },
      ]}
      empty="This connection has no links."
    />
    <h2>Sessions</h2>
    <Table
      label="Sessions"
      rows={all}
      key={(one) => String(one.channel_number)}
      columns={[
        { title: 'Session', value: (one) => String(one.channel_number) },
        { title: 'Window for publishing', as: count, value: (one) => one.incoming_window },
        { title: 'Window for deliveries', as: count, value: (one) => one.remote_incoming_window },
        { title: 'Unsettled deliveries', as: count, value: (one) => one.outgoing_unsettled_deliveries },
      ]}
      empty="This connection has no sessions."
    />
  {/snippet}
</Loaded>
