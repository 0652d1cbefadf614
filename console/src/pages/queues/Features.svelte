<!-- @component A queue's properties, limits and policy as badges. A badge's tooltip names its source. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import { bytes, count, duration, value, visibleName } from '../../lib/format';

  interface Props {
    queue: Schema['Queue'];
    /** For a list: leaves out "durable", which most queues are, and counts the badges after the second. */
    brief?: boolean;
  }

  let { queue, brief = false }: Props = $props();

  /** The badge of each key, and how its value follows. */
  const BADGES: [string, string, ((given: number) => string)?][] = [
    ['message-ttl', 'TTL', duration],
    ['expires', 'expires', (ms) => `after ${duration(ms)}`],
    ['max-length', 'max length', count],
    ['max-length-bytes', 'max size', bytes],
    ['max-age', 'max age', String],
    ['dead-letter-exchange', 'dead-lettering'],
    ['max-priority', 'priorities'],
    ['single-active-consumer', 'single consumer'],
  ];

  const properties = $derived(
    [
      queue.durable ? !brief && 'durable' : 'transient',
      queue.auto_delete && 'auto-delete',
      queue.exclusive && 'exclusive',
    ].filter((text) => typeof text === 'string'),
  );
  const settings = $derived(
    BADGES.flatMap(([key, label, format]) => {
      const sources = Object.entries({
        argument: queue.arguments[`x-${key}`],
        policy: queue.effective_policy_definition[key],
      }).filter(([, given]) => given !== undefined && given !== false);
      const values = sources.map(([, given]) => given as number);
      // A stream's policy overrides its argument. Otherwise the lower limit applies.
      const limit = queue.type === 'stream' || key === 'max-age' ? values.at(-1) : Math.min(...values);
      const text = format && limit !== undefined ? `${label} ${format(limit)}` : label;
      const title = sources.map(([source, given]) => `${key}: ${value(given)} (${source})`).join(', ');
      return sources.length ? [{ text, title }] : [];
    }),
  );
  const controls = $derived(
    Object.entries({
      pause: queue.state === 'paused' && 'paused',
      'delivery-rate': queue.delivery_rate && `rate ${queue.delivery_rate}`,
      'max-unacked': queue.max_unacked && `max unacked ${count(queue.max_unacked)}`,
    }).flatMap(([key, text]) =>
      text ? [{ text, tone: key === 'pause' || key === queue.limited_by ? 'warn' : 'muted' }] : [],
    ),
  );
  const all: { text: string; title?: string; tone?: string }[] = $derived([
    ...controls,
    ...properties.map((text) => ({ text })),
    ...(queue.policy ? [{ text: `policy ${queue.policy}`, title: queue.policy, tone: 'in' }] : []),
    ...settings,
  ]);
  const shown = $derived(brief ? all.slice(0, 2) : all);
  const omitted = $derived(all.slice(shown.length).map(({ text }) => text));
</script>

<span class="row">
  {#each shown as { text, title, tone }, at (at)}
    <bdi class="badge {tone ?? 'muted'}" {title}>{visibleName(text)}</bdi>
  {/each}
  {#if omitted.length}<span class="badge muted" title={omitted.join(', ')}>+{omitted.length}</span>{/if}
</span>

<style>
  .row {
    display: inline-flex;
    gap: 3px;
  }

  .badge {
    max-width: 24ch;
    overflow: hidden;
    text-overflow: ellipsis;
  }
</style>
