<!-- @component The message rates and lengths of a queue, or of all queues of some virtual hosts. -->
<script lang="ts">
  import type { Schema } from '../api';
  import Chart from './Chart.svelte';

  interface Props {
    stats: Schema['MessageStats'] | null | undefined;
    lengths: Schema['QueueTotals'];
    isQueue?: boolean;
  }

  let { stats, lengths, isQueue = false }: Props = $props();
</script>

<div class="columns">
  <Chart
    title="Message rates"
    perSecond
    series={[
      { label: isQueue ? 'Incoming' : 'Publish', color: 'in', of: stats?.publish_details },
      { label: 'Deliver', color: 'out', of: stats?.deliver_get_details },
      { label: 'Ack', color: 'ok', of: stats?.ack_details },
      isQueue
        ? { label: 'Redelivered', color: 'dead', of: stats?.redeliver_details }
        : { label: 'Unroutable', color: 'lost', of: stats?.drop_unroutable_details },
    ]}
  />
  <Chart
    title="Queued messages"
    series={[
      { label: 'Ready', color: 'in', of: lengths.messages_ready_details },
      { label: 'Unacked', color: 'out', of: lengths.messages_unacknowledged_details },
    ]}
  />
</div>
