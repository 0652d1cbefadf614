<script lang="ts">
  import { liveList, session, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { bytes, count, time } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import ClientName from './ClientName.svelte';
  import ConnectionState from './ConnectionState.svelte';

  const options = { filter: 'search', sort: 'client_name' } as const;
  const all = liveList('/api/connections', () => (route.vhost ? undefined : {}), options);
  const some = liveList(
    '/api/vhosts/{vhost}/connections',
    () => (route.vhost ? { vhost: route.vhost } : undefined),
    options,
  );
  const perSecond = (value: number): string => `${bytes(value)}/s`;
</script>

{#snippet client({ client_name, name }: Schema['Connection'])}
  <ClientName name={client_name} connection={name} href={to.connection(name)} />
{/snippet}
{#snippet protocol(connection: Schema['Connection'])}<span>{connection.protocol}</span>{/snippet}
{#snippet state(connection: Schema['Connection'])}<ConnectionState state={connection.state} />{/snippet}

<Page title="Connections" about={session.has('monitoring') ? undefined : 'You see only your own connections.'}>
  <List
    label="connections"
    list={route.vhost ? some : all}
    key={({ name }) => name}
    columns={[
      { title: 'Name', sort: 'client_name', value: (c) => `${c.client_name ?? ''} ${c.name}`.trim(), cell: client },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (c) => c.vhost, hidden: !showsVhosts() },
      { title: 'User', as: 'name', sort: 'user', value: (c) => c.user },
      { title: 'State', sort: 'state', value: (c) => c.state, cell: state },
      { title: 'Protocol', sort: 'protocol', value: (c) => c.protocol, cell: protocol },
      { title: 'TLS', sort: 'ssl', value: (c) => c.ssl_protocol ?? 'No' },
      { title: 'Channels', as: count, sort: 'channels', value: (c) => c.channels },
      { title: 'From client', as: perSecond, sort: 'recv_oct_details.rate', value: (c) => c.recv_oct_details?.rate },
      { title: 'To client', as: perSecond, sort: 'send_oct_details.rate', value: (c) => c.send_oct_details?.rate },
      { title: 'Connected at', sort: 'connected_at', value: (c) => time(c.connected_at) },
    ]}
    empty="No client is connected. Clients of every protocol appear here, under their connection_name or client ID."
  />
</Page>

<style>
  span {
    white-space: nowrap;
  }
</style>
