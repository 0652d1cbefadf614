<script lang="ts">
  import type { Schema } from '../../api';
  import Chart from '../../components/Chart.svelte';
  import Details from '../../components/Details.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import Settings from '../../components/Settings.svelte';

  let { exchange }: { exchange: Schema['Exchange'] } = $props();

  const stats = $derived(exchange.message_stats);
</script>

<div><RangePicker /></div>
<div class="columns">
  <Chart
    title="Message rates"
    perSecond
    series={[
      { label: 'Publish (in)', color: 'in', of: stats?.publish_in_details },
      { label: 'Publish (out)', color: 'out', of: stats?.publish_out_details },
    ]}
  />
  <Chart
    title="Unroutable messages"
    perSecond
    series={[
      { label: 'Dropped', color: 'lost', of: stats?.drop_unroutable_details },
      { label: 'Returned', color: 'warn', of: stats?.return_unroutable_details },
    ]}
  />
</div>
<div class="columns">
  <section class="card">
    <h2>Details</h2>
    <Details
      items={[
        ['Virtual host', exchange.vhost],
        ['Type', exchange.type],
        ['Durability', exchange.durable ? 'Durable' : 'Transient'],
        ['Auto delete', exchange.auto_delete ? 'Yes' : 'No'],
        ['Internal', exchange.internal ? 'Yes' : 'No'],
        ['Policy', exchange.policy],
        ['Operator policy', exchange.operator_policy],
        ...Object.entries(exchange.arguments),
      ]}
    />
  </section>
  <Settings kind="exchanges" vhost={exchange.vhost} name={exchange.name} />
</div>
