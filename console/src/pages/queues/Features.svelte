<!-- @component A queue's properties as RabbitMQ abbreviates them, and its policy. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import { value, visible } from '../../lib/format';

  let { queue }: { queue: Schema['Queue'] } = $props();

  const SHORT: Record<string, string> = {
    'message-ttl': 'TTL',
    expires: 'Exp',
    'max-length': 'Lim',
    'max-length-bytes': 'Lim B',
    'max-age': 'Age',
    'dead-letter-exchange': 'DLX',
    'max-priority': 'Pri',
    'single-active-consumer': 'SAC',
  };

  const features = $derived([
    ...(queue.durable ? [['D', 'durable']] : []),
    ...(queue.auto_delete ? [['AD', 'auto-delete']] : []),
    ...(queue.exclusive ? [['Excl', 'exclusive']] : []),
    ...Object.entries(SHORT).flatMap(([key, short]) => {
      const given = queue.arguments[`x-${key}`] ?? queue.effective_policy_definition[key];
      return given === undefined ? [] : [[short, `${key}: ${value(given)}`]];
    }),
  ]);
</script>

<span class="row">
  {#each features as [short, long] (short)}<abbr class="badge muted" title={long}>{short}</abbr>{/each}
  {#if queue.policy}<span class="badge in" title="policy">{visible(queue.policy).slice(0, 24)}</span>{/if}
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
