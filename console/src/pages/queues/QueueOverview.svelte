<script lang="ts">
  import type { Schema } from '../../api';
  import Chart from '../../components/Chart.svelte';
  import Details from '../../components/Details.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import Settings from '../../components/Settings.svelte';
  import { bytes, count } from '../../lib/format';
  import { to } from '../../lib/route.svelte';

  let { queue }: { queue: Schema['Queue'] } = $props();

  const stats = $derived(queue.message_stats);
  const owner = $derived(queue.owner_pid_details?.name);
</script>

<div><RangePicker /></div>
<div class="columns">
  <Chart
    title="Queued messages"
    series={[
      { label: 'Ready', color: 'in', of: queue.messages_ready_details },
      { label: 'Unacked', color: 'out', of: queue.messages_unacknowledged_details },
    ]}
  />
  <Chart
    title="Message rates"
    perSecond
    series={[
      { label: 'Incoming', color: 'in', of: stats?.publish_details },
      { label: 'Deliver', color: 'out', of: stats?.deliver_get_details },
      { label: 'Ack', color: 'ok', of: stats?.ack_details },
      { label: 'Redelivered', color: 'dead', of: stats?.redeliver_details },
    ]}
  />
</div>
<div class="columns">
  <section class="card">
    <h2>Details</h2>
    <Details
      items={[
        ['Virtual host', queue.vhost],
        ['Type', queue.type],
        ['Durability', queue.durable ? 'Durable' : 'Transient'],
        ['Auto delete', queue.auto_delete ? 'Yes' : 'No'],
        ['Exclusive owner', owner, owner && to.connection(owner)],
        ['Policy', queue.policy],
        ['Operator policy', queue.operator_policy],
        ['Consumer capacity', queue.consumers ? `${count(queue.consumer_capacity * 100)} %` : undefined],
        ['Message bodies', bytes(queue.message_bytes)],
        ['Memory', bytes(queue.memory)],
        ...Object.entries(queue.arguments).filter(([name]) => name !== 'x-queue-type'),
      ]}
    />
  </section>
  <Settings kind="queues" vhost={queue.vhost} name={queue.name} />
</div>
