<script lang="ts">
  import { live } from '../../api';
  import Chart from '../../components/Chart.svelte';
  import Details from '../../components/Details.svelte';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { count, rateOf } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { href, to } from '../../lib/route.svelte';
  import { modeOf, peerOf } from './clients';
  import ConsumerList from './ConsumerList.svelte';

  let { name }: { name: string } = $props();

  const channel = live('/api/channels/{name}', () => ({ name, consumer_details: false, ...samples('msg_rates') }));
  const client = $derived(channel.data?.client_name ?? peerOf(name));
  const limit = (value: number): string => (value ? count(value) : 'Unlimited');
</script>

<Page
  title={channel.data ? `${client} (${channel.data.number})` : name}
  parent={{ title: 'Channels', href: href(['channels']) }}
>
  {#snippet badges()}
    {#if channel.data && modeOf(channel.data)}<span class="badge muted">{modeOf(channel.data)}</span>{/if}
  {/snippet}
  <Loaded of={channel} what="channel">
    {#snippet children(c)}
      {const stats = $derived(c.message_stats)}
      {const connection = $derived(c.connection_details.name)}
      <Figures
        figures={[
          { label: 'Publish', value: rateOf(stats, 'publish') },
          { label: 'Unconfirmed', value: count(c.messages_unconfirmed) },
          { label: 'Deliver', value: rateOf(stats, 'deliver_get') },
          { label: 'Ack', value: rateOf(stats, 'ack') },
          { label: 'Unacked', value: count(c.messages_unacknowledged) },
          { label: 'Consumers', value: count(c.consumer_count) },
        ]}
      />
      <Tabs
        tabs={[
          { id: 'overview', title: 'Overview' },
          { id: 'consumers', title: 'Consumers', count: c.consumer_count },
        ]}
      >
        {#snippet children(tab)}
          {#if tab === 'consumers'}
            <ConsumerList vhost={c.vhost} {connection} channel={c.number} empty="This channel has no consumers." />
          {:else}
            <div><RangePicker /></div>
            <div class="columns">
              <Chart
                title="Publishing"
                perSecond
                series={[
                  { label: 'Publish', color: 'in', of: stats?.publish_details },
                  { label: 'Confirm', color: 'ok', of: stats?.confirm_details },
                  { label: 'Unroutable (drop)', color: 'lost', of: stats?.drop_unroutable_details },
                  { label: 'Unroutable (return)', color: 'warn', of: stats?.return_unroutable_details },
                ]}
              />
              <Chart
                title="Consuming"
                perSecond
                series={[
                  { label: 'Deliver', color: 'out', of: stats?.deliver_get_details },
                  { label: 'Ack', color: 'ok', of: stats?.ack_details },
                  { label: 'Redelivered', color: 'dead', of: stats?.redeliver_details },
                ]}
              />
            </div>
            <section class="card">
              <h2>Details</h2>
              <Details
                items={[
                  ['Connection', client, to.connection(connection)],
                  ['Addresses', connection],
                  ['Virtual host', c.vhost],
                  ['User', c.user],
                  ['Prefetch count', limit(c.prefetch_count)],
                  ['Global prefetch count', limit(c.global_prefetch_count)],
                  ['Messages uncommitted', c.transactional ? count(c.messages_uncommitted) : undefined],
                  ['Acks uncommitted', c.transactional ? count(c.acks_uncommitted) : undefined],
                ]}
              />
            </section>
          {/if}
        {/snippet}
      </Tabs>
    {/snippet}
  </Loaded>
</Page>
