<!-- @component The named consumers of one stream or of all, connected or not, with the largest lag first. -->
<script lang="ts">
  import { liveList, rights, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import { count, duration, visible } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import ResetOffset from './ResetOffset.svelte';

  type Offset = Schema['StreamOffset'];

  let { vhost, stream }: { vhost: string | undefined; stream?: string } = $props();

  const list = liveList('/api/stream/offsets/{vhost}', () => ({ vhost, stream }), {
    prefix: 'offsets_',
    sort: '-lag',
    filter: 'search',
    pageSize: 20,
  });
  const may = rights(() => (vhost && stream ? { vhost, queue: stream } : undefined));
  let resetting = $state.raw<Offset>();

  const stateOf = ({ connected }: Offset): string =>
    connected ? 'Connected' : connected === false ? 'Stopped' : 'Unknown';
</script>

{#snippet reset(offset: Offset)}
  <button class="small" aria-label="Reset the offset of {visible(offset.name)}" onclick={() => (resetting = offset)}>
    Reset…
  </button>
{/snippet}

<h2>Stored offsets</h2>
<List
  label="stored offsets"
  {list}
  key={({ vhost, stream, name }) => `${vhost} ${stream} ${name}`}
  columns={[
    { title: 'Consumer', as: 'name', sort: 'name', value: (one) => one.name },
    {
      title: 'Stream',
      as: 'name',
      sort: 'stream',
      value: (one) => one.stream,
      href: (one) => to.queue(one.vhost, one.stream, { tab: 'consumers' }),
      hidden: !!stream,
    },
    { title: 'Virtual host', as: 'name', sort: 'vhost', value: (one) => one.vhost, hidden: !!stream || !showsVhosts() },
    {
      title: 'State',
      sort: 'connected',
      value: stateOf,
      tone: (one) => one.connected === false && one.lag > 0 && 'warn',
    },
    { title: 'Resumes at', as: count, sort: 'resume_offset', value: (one) => String(one.resume_offset) },
    { title: 'Lag', as: count, sort: 'lag', value: (one) => one.lag },
    {
      title: 'Behind by',
      as: (seconds) => duration(seconds * 1000),
      sort: 'lag_seconds',
      value: (one) => one.lag_seconds,
      isUnknown: (one) => typeof one.lag_seconds !== 'number',
    },
    { title: 'Missed', as: count, sort: 'missed', value: (one) => one.missed, tone: () => 'lost' },
    { title: '', cell: reset, hidden: !may.read },
  ]}
  empty="No consumer has stored an offset."
/>
{#if list.data?.items.some((one) => one.missed)}
  <p class="muted">Missed messages were removed from the stream before the consumer had stored an offset after them.</p>
{/if}
{#if resetting}<ResetOffset offset={resetting} onclose={() => (resetting = undefined)} />{/if}
