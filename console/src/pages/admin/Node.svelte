<!-- @component The node with that name, or the one that serves the console. -->
<script lang="ts">
  import { api, live, session, type Schema } from '../../api';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { bytes, count, duration, visible } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { href } from '../../lib/route.svelte';
  import { drain, revive } from '../cluster/operations';
  import { usageTone } from './limits.svelte';
  import NodeCharts from './NodeCharts.svelte';
  import NodeDetails from './NodeDetails.svelte';
  import NodeSettings from './NodeSettings.svelte';

  let { name: given }: { name?: string } = $props();

  const cluster = live('/api/cluster', () => ({}));
  const overview = live('/api/overview', () => ({
    columns: 'cluster_name,node,listeners,churn_rates',
    ...samples('msg_rates'),
  }));
  const own = $derived(cluster.data?.node ?? overview.data?.node);
  const name = $derived(given ?? own);
  const isOwn = $derived(name !== undefined && name === own);
  const answer = live('/api/nodes/{node}', () => (name ? { node: name, ...samples('node_stats') } : undefined));
  const node = $derived(!answer.error && answer.data && 'uptime' in answer.data ? answer.data : undefined);
  const member = $derived(cluster.data?.nodes?.find((one) => one.name === name));
  const led = $derived(member && cluster.data?.vhosts?.filter(({ leader }) => leader === name).map((one) => one.name));
  // These settings are read and changed on the node that serves the console.
  const watermarks = live('/api/watermarks', () => (isOwn ? {} : undefined));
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

  function reset(): void {
    confirm({
      title: 'Reset statistics?',
      text: 'This clears the history of all charts, for all users. Counters and messages are not affected.',
      action: 'Reset statistics',
      run: () => api.delete('/api/reset', {}).then(() => toast('The statistics were reset.')),
    });
  }
</script>

<Page title={given ?? 'Node'} parent={given ? { title: 'Cluster', href: href(['cluster']) } : undefined}>
  {#snippet badges()}
    {#if node}<span class="muted">{given ? '' : `${visible(node.name)} · `}up {duration(node.uptime)}</span>{/if}
  {/snippet}
  {#snippet actions()}
    {#if mayChange && node}
      {#if overview.data && watermarks.data}<button onclick={() => (isEditing = true)}>Edit settings</button>{/if}
      {#if isOwn}<button onclick={reset}>Reset statistics</button>{/if}
      {#if node.being_drained}
        <button class="primary" onclick={() => revive(node.name)}>Revive</button>
      {:else}
        <button class="danger" onclick={() => attempt(() => drain(node.name))}>Drain</button>
      {/if}
    {/if}
  {/snippet}
  <Loaded of={answer} what="node">
    {#snippet children({ running })}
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
          <NodeCharts {node} churn={overview.data?.churn_rates} isCluster={!!member} />
        {/if}
        <NodeDetails
          {node}
          {led}
          clusterName={cluster.data?.cluster_name ?? overview.data?.cluster_name}
          listeners={(member?.listeners as Schema['Listener'][] | undefined) ?? overview.data?.listeners ?? []}
          watermarks={watermarks.data}
        />
      {:else if !answer.error}
        <p class="notice warn" role="status">
          <b>Unknown:</b> this node {running ? 'does not answer' : 'is down'}, so its figures are not shown.
        </p>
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
