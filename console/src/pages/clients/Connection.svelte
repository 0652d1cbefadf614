<script lang="ts">
  import { live, liveList, session } from '../../api';
  import Chart from '../../components/Chart.svelte';
  import Details from '../../components/Details.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { bytes, count, time } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { href, route, to } from '../../lib/route.svelte';
  import ChannelList from './ChannelList.svelte';
  import { CONNECTION_STATES, peerOf } from './clients';
  import CloseConnection from './CloseConnection.svelte';
  import ConnectionState from './ConnectionState.svelte';
  import ConsumerList from './ConsumerList.svelte';
  import Links from './Links.svelte';

  let { name }: { name: string } = $props();

  const connection = live('/api/connections/{name}', () => ({ name, ...samples('data_rates') }));
  const channels = liveList(
    '/api/connections/{name}/channels',
    () => (route.get('tab') === 'channels' ? { name } : undefined),
    { sort: 'number' },
  );
  const open = $derived(connection.error ? undefined : connection.data);
  let isClosing = $state(false);

  /** Nested tables, such as `capabilities`, become the names of their true flags. */
  function readable(value: unknown): unknown {
    const entries = Object.entries(typeof value === 'object' ? (value ?? {}) : {});
    if (!entries.length || entries.some(([, flag]) => typeof flag !== 'boolean')) return value;
    return entries.flatMap(([flag, isSet]) => (isSet ? flag : [])).join(', ');
  }
</script>

<Page
  title={connection.data?.client_name ?? peerOf(name)}
  parent={{ title: 'Connections', href: href(['connections']) }}
>
  {#snippet badges()}
    {#if open}<ConnectionState state={open.state} /><span class="badge muted">{open.protocol}</span>{/if}
  {/snippet}
  {#snippet actions()}
    {#if open && (session.has('administrator') || open.user === session.user?.name)}
      <button class="danger" onclick={() => (isClosing = true)}>Close connection</button>
    {/if}
  {/snippet}
  <Loaded of={connection} what="connection">
    {#snippet children(c)}
      {const hasChannels = $derived(/AMQP|STOMP/.test(c.protocol))}
      {const clientId = $derived(hasChannels ? undefined : String(c.client_properties['client_id'] ?? ''))}
      {const problem = $derived(open && CONNECTION_STATES[open.state])}
      {#if problem}
        <p class="notice {problem.tone}">{problem.meaning} The <a href={href([])}>overview</a> has the details.</p>
      {/if}
      <Tabs
        tabs={[
          { id: 'overview', title: 'Overview' },
          { id: 'links', title: 'Links', hidden: c.protocol !== 'AMQP 1-0' },
          { id: 'channels', title: 'Channels', count: c.channels ?? 0, hidden: !hasChannels },
          { id: 'consumers', title: 'Consumers', hidden: !hasChannels },
        ]}
      >
        {#snippet children(tab)}
          {#if tab === 'channels'}
            <ChannelList list={channels} ofOneConnection />
          {:else if tab === 'links'}
            <Links {name} />
          {:else if tab === 'consumers'}
            <ConsumerList vhost={c.vhost} connection={name} empty="This connection has no consumers." />
          {:else}
            <div><RangePicker /></div>
            <Chart
              title="Data rates"
              perSecond
              isBytes
              series={[
                { label: 'From client', color: 'in', of: c.recv_oct_details },
                { label: 'To client', color: 'out', of: c.send_oct_details },
              ]}
            />
            <div class="columns">
              <section class="card">
                <h2>Details</h2>
                <Details
                  items={[
                    ['Addresses', c.name],
                    ['Container', c.container_id],
                    ['Virtual host', c.vhost],
                    ['User', c.user],
                    ['MQTT session', clientId, clientId && to.mqttSession(c.vhost, clientId)],
                    ['Connected at', time(c.connected_at)],
                    ['Authentication', c.auth_mechanism],
                    [hasChannels ? 'Heartbeat' : 'Keep alive', c.timeout ? `${count(c.timeout)} s` : 'Off'],
                    ['Frame max', c.frame_max && bytes(c.frame_max)],
                    ['Channel limit', c.channel_max && count(c.channel_max)],
                    ['From client', bytes(c.recv_oct)],
                    ['To client', bytes(c.send_oct)],
                    ['Waiting to be sent', bytes(c.send_pend)],
                    ['TLS', c.ssl_protocol ?? 'No'],
                    ['Key exchange', c.ssl_key_exchange],
                    ['Cipher', c.ssl_cipher],
                    ['Hash', c.ssl_hash],
                    ['Certificate subject', c.peer_cert_subject],
                    ['Certificate issuer', c.peer_cert_issuer],
                    ['Certificate validity', c.peer_cert_validity],
                  ]}
                />
              </section>
              <section class="card">
                <h2>Client properties</h2>
                {#if Object.keys(c.client_properties).length}
                  <Details items={Object.entries(c.client_properties).map(([key, value]) => [key, readable(value)])} />
                {:else}<p class="muted">The client sent none.</p>{/if}
              </section>
            </div>
          {/if}
        {/snippet}
      </Tabs>
    {/snippet}
  </Loaded>
</Page>
{#if isClosing && connection.data}
  <CloseConnection connection={connection.data} onclose={() => (isClosing = false)} />
{/if}
