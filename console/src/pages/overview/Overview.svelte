<script lang="ts">
  import { live, session, type Live, type Schema } from '../../api';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import TrafficCharts from '../../components/TrafficCharts.svelte';
  import { bytes, count, duration, growth, plural, rateOf, visible } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { ownListeners, ownNode } from '../../lib/nodes';
  import { href, route } from '../../lib/route.svelte';
  import Backups from './Backups.svelte';
  import Findings from './Findings.svelte';
  import FirstRun from './FirstRun.svelte';
  import { oldestFigure } from './oldest';
  import { withoutStreams } from './queued';
  import TopQueues from './TopQueues.svelte';

  let { diagnosis }: { diagnosis: Live<Schema['Diagnosis']> } = $props();

  const overview = live('/api/overview', () => ({ vhost: route.vhost, ...samples('lengths', 'msg_rates') }));
  const alerts = live('/api/alerts', () => ({ vhost: route.vhost }));
  // The other alerts are among the findings.
  const onReadings = $derived(alerts.data?.alerts.filter(({ kind }) => kind === 'reading') ?? []);
  const nodes = live('/api/nodes', () => (session.has('monitoring') ? {} : undefined));
  const top = (sort: string) =>
    live('/api/queues/{vhost}', () => ({
      vhost: route.vhost,
      streams: 'exclude',
      sort,
      sort_reverse: true,
      page: 1,
      page_size: 5,
      columns: 'name,vhost,messages,growth_rate,consumers',
    }));
  const [growing, longest] = [top('growth_rate'), top('messages')];
  const node = $derived(ownNode(Array.isArray(nodes.data) ? nodes.data : [], overview.data));
  const onNode = $derived(Array.isArray(nodes.data) && nodes.data.length > 1 && 'on this node');

  /** A total that leaves out a virtual host is unknown. */
  const total = (value: string, note?: string | false) =>
    overview.missing
      ? { value: 'Unknown', note: /^[1-9]|^0\./.test(value) && `${value} in the others` }
      : { value, note };
</script>

<Page title="Overview">
  {#snippet badges()}
    {#if overview.data}
      <span class="muted">
        {visible(overview.data.cluster_name)} · version {overview.data.product_version}
        {#if node}· up {duration(node.uptime)}{/if}
      </span>
    {/if}
  {/snippet}
  {#snippet actions()}<RangePicker />{/snippet}

  {#if onReadings[0]}
    <p class="notice lost">
      <a href={href(['alerts'])}>
        {alerts.data?.omitted ? 'At least ' : ''}{plural(onReadings.length, 'alert')} on readings
      </a>:
      {visible(onReadings[0].text)}
    </p>
  {/if}
  <Loaded of={diagnosis} what="virtual host">
    {#snippet children({ findings })}<Findings
        {findings}
        isPartial={!!overview.missing || !!overview.error || onReadings.length > 0 || !!alerts.data?.errors.length}
      />{/snippet}
  </Loaded>
  <Loaded of={overview} what="virtual host">
    {#snippet children({ message_stats: stats, queue_totals, object_totals: objects, rates_mode })}
      {const totals = $derived(withoutStreams(queue_totals))}
      {const dropped = $derived(stats.drop_unroutable_details?.rate)}
      {const change = $derived(totals.messages_details?.rate)}
      {const isUnused = $derived(!objects.queues && !objects.connections && !overview.missing)}
      {#if isUnused}<FirstRun listeners={ownListeners(overview.data)} />{/if}
      <Figures
        figures={[
          { label: 'Publish', ...total(rateOf(stats, 'publish')), href: href(['exchanges']) },
          {
            label: 'Deliver',
            ...total(rateOf(stats, 'deliver_get')),
            href: href(['consumers']),
          },
          {
            label: 'Unroutable (drop)',
            ...total(rateOf(stats, 'drop_unroutable')),
            tone: !!dropped && 'lost',
            href: href(['unroutable']),
          },
          { label: 'Queued', ...total(count(totals.messages), !!change && growth(change)), href: href(['queues']) },
          oldestFigure(overview.data?.oldest_message, !!overview.missing),
          { label: 'Connections', ...total(count(objects.connections)), href: href(['connections']) },
          ...(node
            ? [
                {
                  label: 'Memory',
                  value: bytes(node.mem_used),
                  note: onNode,
                  tone: node.mem_alarm && 'lost',
                  href: href(['node']),
                },
                {
                  label: 'Free disk space',
                  value: bytes(node.disk_free),
                  note: onNode,
                  tone: node.disk_free_alarm && 'lost',
                  href: href(['node']),
                },
              ]
            : []),
        ]}
      />
      {#if totals.messages_in_streams}
        <p class="muted">
          Not counted as queued: <a href={href(['streams'])}>{count(totals.messages_in_streams)} retained in streams</a>
        </p>
      {/if}
      {#if Array.isArray(nodes.data) && !nodes.error}<Backups nodes={nodes.data} />{/if}
      {#if rates_mode === 'none'}
        <p class="notice">Rates and charts are off, because history_bytes_max is 0.</p>
      {:else if !isUnused && !overview.missing}
        <TrafficCharts {stats} lengths={totals} />
      {/if}
      {#if objects.queues}
        <div class="columns">
          <TopQueues
            title="Fastest growing queues"
            list={growing}
            by={(queue) => queue.growth_rate ?? 0}
            empty={rates_mode === 'none' ? 'Unknown.' : 'No queue is growing.'}
          />
          <TopQueues
            title="Longest queues"
            list={longest}
            by={(queue) => queue.messages}
            empty="All queues are empty."
          />
        </div>
      {/if}
    {/snippet}
  </Loaded>
</Page>
