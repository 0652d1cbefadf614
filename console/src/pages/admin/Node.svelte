<script lang="ts">
  import { api, live, session, type Schema } from '../../api';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { bytes, count, duration, plural, visible } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { ownNode } from '../../lib/nodes';
  import { usageTone } from './limits.svelte';
  import NodeCharts from './NodeCharts.svelte';
  import NodeDetails from './NodeDetails.svelte';
  import NodeSettings from './NodeSettings.svelte';
  import { pageOf } from './request.svelte';

  const nodes = live('/api/nodes', () => ({ page: 1, ...samples('node_stats') }));
  const overview = live('/api/overview', () => ({
    columns: 'cluster_name,node,listeners,churn_rates',
    ...samples('msg_rates'),
  }));
  const watermarks = live('/api/watermarks', () => ({}));
  const node = $derived(ownNode(pageOf(nodes.data)?.items, overview.data));
  const mayChange = $derived(session.has('administrator'));
  let isEditing = $state(false);

  function figures(node: Schema['Node']) {
    const limited = (label: string, used: number | undefined, limit: number | undefined, format = count) => ({
      label,
      value: format(used),
      note: limit !== undefined && `of ${format(limit)}`,
      tone: usageTone(used, limit),
    });
    return [
      limited('Memory', node.mem_used, node.mem_limit, bytes),
      {
        label: 'Free disk space',
        value: bytes(node.disk_free),
        note: `limit ${bytes(node.disk_free_limit)}`,
        tone: node.disk_free_alarm && 'lost',
      },
      limited('Connections', node.sockets_used, node.sockets_total),
      ...(node.fd_used ? [limited('File descriptors', node.fd_used, node.fd_total ?? undefined)] : []),
    ];
  }

  async function drain(): Promise<void> {
    const { connections } = await api.get('/api/maintenance', {});
    confirm({
      title: 'Drain this node?',
      text: `This closes ${plural(connections, 'client connection')} and refuses new ones until the node is revived or restarted. Unacknowledged messages are requeued. Exclusive queues and non-persistent MQTT sessions are deleted with their messages; in a cluster, so are the transient queues and messages of the virtual hosts that this node leads. This console keeps working.`,
      action: 'Drain node',
      run: () => api.put('/api/maintenance', {}, {}),
    });
  }

  function reset(): void {
    confirm({
      title: 'Reset statistics?',
      text: 'This clears the history of all charts, for all users. Counters and messages are not affected.',
      action: 'Reset statistics',
      run: () => api.delete('/api/reset', {}).then(() => toast('The statistics were reset.')),
    });
  }

  const revive = () => attempt(() => api.delete('/api/maintenance', {}), 'The node accepts connections again.');
</script>

<Page title="Node">
  {#snippet badges()}
    {#if node}<span class="muted">{visible(node.name)} · up {duration(node.uptime)}</span>{/if}
  {/snippet}
  {#snippet actions()}
    {#if mayChange && node && overview.data && watermarks.data}
      <button onclick={() => (isEditing = true)}>Edit settings</button>
      <button onclick={reset}>Reset statistics</button>
      {#if node.being_drained}
        <button class="primary" onclick={revive}>Revive</button>
      {:else}
        <button class="danger" onclick={() => attempt(drain)}>Drain</button>
      {/if}
    {/if}
  {/snippet}
  <Loaded of={overview} what="node">
    {#snippet children(overview)}
      {#if node}
        {#if node.being_drained}
          <p class="notice warn" role="status"><b>This node is drained.</b> It refuses new client connections.</p>
        {/if}
        {#if node.mem_alarm}
          <p class="notice lost" role="status">
            <b>Memory alarm: publishers are blocked.</b> Let consumers catch up, or raise the memory high watermark.
          </p>
        {/if}
        {#if node.disk_free_alarm}
          <p class="notice lost" role="status">
            <b>Disk alarm: publishers are blocked.</b> Free disk space, or lower the free disk space limit.
          </p>
        {/if}
        <Figures figures={figures(node)} />
        {#if node.rates_mode !== 'none'}
          <div><RangePicker /></div>
          <NodeCharts {node} churn={overview.churn_rates} />
        {/if}
        <NodeDetails {node} {overview} watermarks={watermarks.data} />
      {/if}
    {/snippet}
  </Loaded>
</Page>
{#if isEditing && node && overview.data && watermarks.data}
  <NodeSettings
    clusterName={overview.data.cluster_name}
    logLevel={node.log_level}
    watermarks={watermarks.data}
    onclose={() => (isEditing = false)}
  />
{/if}
