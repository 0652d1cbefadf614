<!-- @component Consumers with their states, the stuck ones first. -->
<script lang="ts">
  import { liveList, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Name from '../../components/Name.svelte';
  import { count, duration, value, visible } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import ClientName from './ClientName.svelte';
  import { CONSUMER_TONES, reasonOf, seesClientsOf } from './clients';

  type Consumer = Schema['Consumer'];

  interface Props {
    vhost: string | undefined;
    queue?: string;
    connection?: string;
    channel?: number;
    empty: string;
  }

  let { vhost, queue, connection, channel, empty }: Props = $props();

  const chosen = $derived(route.get('state'));
  const list = liveList('/api/consumers/{vhost}', () => ({ vhost, queue, connection, channel, state: chosen }), {
    filter: 'search',
    sort: 'state',
  });

  function lastAck({ state, seconds_since_ack: seconds }: Consumer): string {
    if (state === 'rejecting') return '';
    if (typeof seconds !== 'number') return 'Never';
    return seconds <= 5 ? 'Just now' : `${duration(seconds * 1000)} ago`;
  }

  function featuresOf(consumer: Consumer): string {
    const flags = [
      !consumer.ack_required && 'auto ack',
      consumer.exclusive && 'exclusive',
      consumer.activity_status === 'single_active' && 'single active',
      consumer.consumer_timeout > 0 && `timeout ${duration(consumer.consumer_timeout)}`,
    ];
    const given = Object.entries(consumer.arguments).map(([name, argument]) => `${name}: ${value(argument)}`);
    return [...flags, ...given].filter(Boolean).join(', ');
  }
</script>

{#snippet client({ client_name, channel_details: { connection_name: name, user } }: Consumer)}
  {#if name}
    <ClientName name={client_name} connection={name} href={seesClientsOf(user) ? to.connection(name) : undefined} />
  {/if}
{/snippet}
{#snippet tag(consumer: Consumer)}
  {const { name, user } = $derived(consumer.channel_details)}
  <span class="tag" title={visible(consumer.consumer_tag)}>
    <Name text={consumer.consumer_tag} href={name && seesClientsOf(user) ? to.channel(name) : undefined} />
  </span>
  {#if featuresOf(consumer)}<div class="muted small"><bdi>{visible(featuresOf(consumer))}</bdi></div>{/if}
{/snippet}
{#snippet status(consumer: Consumer)}
  <span class="badge {CONSUMER_TONES[consumer.state]}">{consumer.state}</span>
  {#if reasonOf(consumer)}<div class="muted small reason">{reasonOf(consumer)}</div>{/if}
{/snippet}

<List
  label="consumers"
  {list}
  key={(c) => `${c.channel_details.name} ${c.consumer_tag}`}
  columns={[
    {
      title: 'Connection',
      sort: 'client_name',
      value: (c) => `${c.client_name ?? ''} ${c.channel_details.connection_name ?? ''}`.trim(),
      cell: client,
      hidden: connection !== undefined,
    },
    {
      title: 'Queue',
      as: 'name',
      sort: 'queue.name',
      value: (c) => c.queue.name,
      href: (c) => to.queue(c.queue.vhost, c.queue.name),
      hidden: queue !== undefined,
    },
    {
      title: 'Virtual host',
      as: 'name',
      sort: 'queue.vhost',
      value: (c) => c.queue.vhost,
      hidden: vhost !== undefined || !showsVhosts(),
    },
    { title: 'State', sort: 'state', value: (c) => c.state, cell: status },
    { title: 'Last ack', sort: 'seconds_since_ack', value: lastAck },
    { title: 'Unacked', as: count, sort: 'messages_unacknowledged', value: (c) => c.messages_unacknowledged },
    { title: 'Prefetch', as: count, sort: 'prefetch_count', value: (c) => c.prefetch_count },
    { title: 'Consumer tag', sort: 'consumer_tag', value: (c) => c.consumer_tag, cell: tag },
  ]}
  empty={chosen ? `No consumer is ${visible(chosen)}.` : empty}
>
  {#snippet tools()}
    {#if list.data?.total_count || chosen}
      <select
        aria-label="State"
        value={chosen}
        onchange={(event) => route.set({ state: event.currentTarget.value, page: undefined })}
      >
        <option value="">All states</option>
        {#each Object.keys(CONSUMER_TONES) as state (state)}<option>{state}</option>{/each}
      </select>
    {/if}
  {/snippet}
</List>

<style>
  @media (min-width: 761px) {
    .tag :global(.mono) {
      max-width: 18ch;
      overflow: hidden;
      text-overflow: ellipsis;
      white-space: nowrap;
    }
  }

  .reason {
    white-space: nowrap;
  }
</style>
