<!-- @component The matches of a search over time: their number, or a numeric field. -->
<script lang="ts">
  import Plot from '../../components/Plot.svelte';
  import { count, duration, measured, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { queried, type Target } from './query.svelte';
  import { BROKER_FIELDS, deviceTimeOf, pathsOf, shortenedPath, type Row } from './rows';
  import { timelineOf, type Search, type Timeline } from './timeline';

  /** The numeric fields of `rows` are offered. */
  let { target, search, rows }: { target: Target; search: Search; rows: Row[] } = $props();

  const OFFERED_MAX = 50;
  const COUNT = [{ label: 'Documents', color: 'in' }];
  const FIELD = [
    { label: 'Average', color: 'in' },
    { label: 'Minimum', color: 'ok' },
    { label: 'Maximum', color: 'out' },
  ];
  const EMPTY: Timeline = { field: '', stepMs: 0, times: [], values: [[]] };

  const field = $derived(route.get('chart'));
  const numeric = $derived(
    pathsOf(
      rows,
      (path, json) => /^[-\d]/.test(json) && !path.includes('"') && ![...BROKER_FIELDS, '_time'].includes(path),
    ),
  );
  const byDevice = $derived(rows.some(deviceTimeOf));
  const timeline = queried((signal) => timelineOf(target, search, field, byDevice, signal));
  const { times, values, stepMs, field: drawn } = $derived(timeline.data ?? EMPTY);
  const note = $derived.by(() => {
    if (timeline.isRunning) return 'Loading…';
    return drawn && values.flat().every((value) => value === null) ? 'No match has a number in this field' : undefined;
  });
</script>

<div class="stack" aria-busy={timeline.isRunning}>
  <Plot
    title="Over time"
    series={drawn ? FIELD : COUNT}
    {times}
    {values}
    span={[times[0] ?? search.atMs - (search.ageMs ?? 60_000), times.at(-1) ?? search.atMs]}
    format={drawn ? measured : count}
    scale={drawn ? 'measurement' : 'amount'}
    {note}
  >
    {#snippet tools()}
      <select aria-label="Value to chart" bind:value={() => field, (chart) => route.set({ chart })}>
        <option value="">Number of documents</option>
        {#each new Set([...numeric.slice(0, OFFERED_MAX), ...(field ? [field] : [])]) as path (path)}
          <option value={path}>{shortenedPath(path, 40)}</option>
        {/each}
      </select>
      {#if stepMs}<span class="muted small">per {duration(stepMs)}{byDevice ? ' of device time' : ''}</span>{/if}
    {/snippet}
  </Plot>
  {#if timeline.error}<p class="notice lost" role="alert">The chart failed: {visible(timeline.error)}</p>{/if}
</div>
