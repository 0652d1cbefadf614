<!-- @component Shows which of an exchange's bindings match a routing key, while it is typed. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Filter from '../../components/Filter.svelte';
  import { route, to } from '../../lib/route.svelte';
  import Explanation from '../routing/Explanation.svelte';

  let { exchange }: { exchange: Schema['Exchange'] } = $props();

  const key = $derived(route.get('key'));
</script>

<section class="stack" aria-label="Key tester">
  <div class="row">
    {#if exchange.type !== 'headers'}<h2>Which bindings match?</h2>
      <Filter label="Test a routing key" parameter="key" />{/if}
    <a href={to.explain(exchange.vhost, exchange.name, key)}>Test a message with headers</a>
  </div>
  {#if key}<Explanation question={{ vhost: exchange.vhost, exchange: exchange.name, key }} />{/if}
</section>
