<script lang="ts">
  import type { Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import TrafficCharts from '../../components/TrafficCharts.svelte';
  import Settings from '../../components/Settings.svelte';
  import { bytes, count } from '../../lib/format';
  import { to } from '../../lib/route.svelte';

  let { queue }: { queue: Schema['Queue'] } = $props();

  const owner = $derived(queue.owner_pid_details?.name);
  const members = $derived(queue.members?.map((node) => (queue.online?.includes(node) ? node : `${node} (offline)`)));
</script>

<div><RangePicker /></div>
<TrafficCharts stats={queue.message_stats} lengths={queue} isQueue />
<div class="columns">
  <section class="card">
    <h2>Details</h2>
    <Details
      items={[
        ['Virtual host', queue.vhost],
        ['Type', queue.type],
        ['First offset', queue.first_offset],
        ['Next offset', queue.next_offset],
        ['Durability', queue.durable ? 'Durable' : 'Transient'],
        ['Leader', queue.leader],
        ['Members', members?.join(', ')],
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
