<!-- @component The history of a node's resources, journal and churn. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Chart from '../../components/Chart.svelte';

  interface Props {
    node: Schema['Node'];
    /** It covers all nodes of a cluster. */
    churn: Schema['ChurnRates'] | undefined;
    isCluster: boolean;
  }

  let { node, churn, isCluster }: Props = $props();

  const scope = $derived(isCluster ? ' of all nodes' : '');
</script>

<div class="columns">
  <Chart title="Memory" isBytes series={[{ label: 'Used', color: 'in', of: node.mem_used_details }]} />
  <Chart title="Disk space" isBytes series={[{ label: 'Free', color: 'in', of: node.disk_free_details }]} />
</div>
<div class="columns">
  <Chart
    title="Journal operations"
    perSecond
    series={[
      { label: 'Writes', color: 'in', of: node.io_write_count_details },
      { label: 'Syncs', color: 'ok', of: node.io_sync_count_details },
    ]}
  />
  <Chart
    title="Journal data rate"
    perSecond
    isBytes
    series={[{ label: 'Written', color: 'in', of: node.io_write_bytes_details }]}
  />
</div>
{#if churn}
  <div class="columns">
    <Chart
      title="Connection and channel churn{scope}"
      perSecond
      series={[
        { label: 'Connections created', color: 'in', of: churn.connection_created_details },
        { label: 'Connections closed', color: 'out', of: churn.connection_closed_details },
        { label: 'Channels created', color: 'ok', of: churn.channel_created_details },
        { label: 'Channels closed', color: 'dead', of: churn.channel_closed_details },
      ]}
    />
    <Chart
      title="Queue churn{scope}"
      perSecond
      series={[
        { label: 'Created', color: 'in', of: churn.queue_created_details },
        { label: 'Deleted', color: 'out', of: churn.queue_deleted_details },
        { label: 'Declared', color: 'ok', of: churn.queue_declared_details },
      ]}
    />
  </div>
{/if}
