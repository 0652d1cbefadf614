<!-- @component Lines over the selected time range. The legend shows the latest values, or those under the cursor. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import uPlot from 'uplot';
  import 'uplot/dist/uPlot.min.css';
  import type { Schema } from '../api';
  import { bytes, decimal, rate, time } from '../lib/format';
  import { range } from '../lib/history';
  import { theme } from '../lib/theme.svelte';
  import Table from './Table.svelte';

  interface Props {
    title: string;
    /** `of` is a `_details` object with samples; `color` is a colour's name, such as `in`. */
    series: { label: string; color: string; of: Schema['Rate'] | null | undefined }[];
    /** Draws the change per second of counters, instead of the values. */
    perSecond?: boolean;
    isBytes?: boolean;
  }

  let { title, series, perSecond = false, isBytes = false }: Props = $props();

  const HEIGHT = 150;
  const DASHES = [[], [7, 4], [2, 3], [10, 3, 2, 3]];
  const compact = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });

  let width = $state(0);
  let cursor = $state<number | null>();
  let showsTable = $state(false);
  let plot = $state.raw<uPlot>();

  const times = $derived.by(() => {
    const all = series
      .map(({ of }) => of?.samples ?? [])
      .reduce((most, one) => (one.length > most.length ? one : most), []);
    return all
      .map(({ timestamp }) => timestamp)
      .reverse()
      .slice(perSecond ? 1 : 0);
  });
  const values = $derived(
    series.map(({ of }) => {
      const samples = (of?.samples ?? []).toReversed();
      const points = samples.map(({ sample, timestamp }, at): [number, number | null] => {
        const before = samples[at - 1];
        if (!perSecond) return [timestamp, sample];
        return [
          timestamp,
          before ? (Math.max(0, sample - before.sample) * 1000) / (timestamp - before.timestamp) : null,
        ];
      });
      const known = Object.fromEntries(points);
      // The API leaves out counters that have never counted.
      return times.map((at) => (of ? (known[at] ?? null) : 0));
    }),
  );
  const colors = $derived(series.map(({ color }) => color).join());

  function format(value: number): string {
    if (isBytes) return bytes(value) + (perSecond ? '/s' : '');
    return perSecond ? rate(value) : decimal(value);
  }

  function draw(target: HTMLElement): () => void {
    void theme.name;
    const color = (name: string) => (): string => getComputedStyle(target).getPropertyValue(`--${name}`);
    const axis = { stroke: color('muted'), font: '12px system-ui', ticks: { show: false }, gap: 4 };
    const options: uPlot.Options = {
      width: untrack(() => width),
      height: HEIGHT,
      ms: 1,
      padding: [8, 28, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: 'charts' } },
      hooks: { setCursor: [(chart) => void (cursor = chart.cursor.idx)] },
      scales: {
        x: { range: () => untrack(() => span()) },
        y: { range: (_, __, max) => [0, Math.max(max * 1.1, isBytes ? 1024 : 2)] },
      },
      axes: [
        {
          ...axis,
          size: 26,
          gap: 9,
          space: 84,
          grid: { show: false },
          values: (_, ticks) => ticks.map((at) => time(at).slice(11, range().age > 60 ? 16 : 19)),
        },
        {
          ...axis,
          size: isBytes ? 64 : 42,
          grid: { stroke: color('line'), width: 1 },
          incrs: isBytes ? Array.from({ length: 50 }, (_, power) => 2 ** power) : undefined,
          values: (_, ticks) => ticks.map((tick) => (isBytes ? bytes(tick) : compact.format(tick))),
        },
      ],
      series: [
        {},
        ...colors
          .split(',')
          .map((name, at) => ({ stroke: color(name), width: 2, dash: DASHES[at], points: { show: false } })),
      ],
    };
    const made = (plot = new uPlot(options, [[], ...colors.split(',').map(() => [])], target));
    return () => made.destroy();
  }

  function span(): [number, number] {
    const end = times.at(-1) ?? Date.now();
    return [end - (range().age - (perSecond ? range().step : 0)) * 1000, end];
  }

  $effect(() => plot?.setSize({ width, height: HEIGHT }));
  $effect(() => plot?.setData([times, ...values]));
</script>

<section class="card" aria-label={title}>
  <div class="row">
    <h2>{title}</h2>
    <button class="small quiet end" onclick={() => (showsTable = !showsTable)}>
      {showsTable ? 'Show chart' : 'Show table'}
    </button>
  </div>
  {#if showsTable}
    <Table
      label={title}
      rows={times.map((_, at) => at).reverse()}
      key={(at) => String(times[at])}
      columns={[
        { title: 'Time', value: (at) => time(times[at] ?? 0) },
        ...series.map(({ label }, line) => ({ title: label, as: format, value: (at: number) => values[line]?.[at] })),
      ]}
      empty="No samples yet."
    />
  {:else}
    <div class="plot" bind:clientWidth={width}>
      <div aria-hidden="true" {@attach draw}></div>
      {#if series.every(({ of }) => !of)}<p class="muted">
          No messages since the node started
        </p>{:else if times.length < 2}<p class="muted">Collecting samples, one every {range().step} s</p>{/if}
    </div>
    <ul class="row small">
      {#each series as { label, color }, line (label)}
        <li>
          <svg class={color} width="18" height="8" aria-hidden="true">
            <path d="M0 4h18" stroke-dasharray={DASHES[line]?.join()} />
          </svg>
          <span class="muted">{label}</span>
          <b>{format(values[line]?.at(cursor ?? -1) ?? 0)}</b>
        </li>
      {/each}
    </ul>
  {/if}
</section>

<style>
  section {
    gap: 8px;
    padding-top: 12px;
  }

  button {
    color: var(--muted);
    font-weight: 400;
  }

  .plot {
    position: relative;
    height: 150px;
  }

  .plot > * {
    position: absolute;
  }

  p {
    inset: 44px 0 auto 42px;
    text-align: center;
  }

  ul {
    gap: 4px 16px;
    padding: 0;
    list-style: none;
  }

  path {
    stroke: currentColor;
    stroke-width: 2;
  }
</style>
