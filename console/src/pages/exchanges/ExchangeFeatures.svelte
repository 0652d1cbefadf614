<!-- @component An exchange's properties as RabbitMQ abbreviates them, and its policy. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import { value, visible } from '../../lib/format';
  import { isCapture } from '../routing/capture';

  let { exchange }: { exchange: Schema['Exchange'] } = $props();

  const alternate = $derived(exchange.arguments['alternate-exchange']);
  const features = $derived([
    ...(exchange.durable ? [['D', 'durable']] : []),
    ...(exchange.auto_delete ? [['AD', 'auto-delete']] : []),
    ...(exchange.internal ? [['I', 'internal']] : []),
    ...(alternate === undefined ? [] : [['AE', `alternate-exchange: ${value(alternate)}`]]),
  ]);
</script>

<span class="row">
  {#each features as [short, long] (short)}<abbr class="badge muted" title={long}>{short}</abbr>{/each}
  {#if exchange.policy}
    <span class="badge in" title="policy">
      {isCapture(exchange.policy) ? 'capture' : visible(exchange.policy).slice(0, 24)}
    </span>
  {/if}
</span>

<style>
  .row {
    display: inline-flex;
    gap: 3px;
  }

  abbr {
    text-decoration: none;
  }
</style>
