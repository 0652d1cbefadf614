<!-- @component Lines over time. The legend shows the latest values, or those under the cursor. -->
<script lang="ts">
  import { untrack, type Snippet } from 'svelte';
  import uPlot from 'uplot';
  import 'uplot/dist/uPlot.min.css';
  import { bytes, time } from '../lib/format';
  import { theme } from '../lib/theme.svelte';
  import Table from './Table.svelte';

  /** Null interrupts a line, and undefined does not. */
  type Values = (number | null | undefined)[];

  interface Props {
    title: string;
    /** `color` is a colour's name, such as `in`. */
    series: { label: string; color: string }[];
    times: number[];
    /** For each series, its value at each time. */
    values: Values[];
    /** For each series, the lower and upper edge of a band around it. */
    bands?: [Values, Values][];
    /** Values that get a horizontal line. */
    limits?: { label: string; value: number }[];
    /** Periods that are shaded. */
    periods?: [number, number][];
    /** The ends of a measurement's axis. One that is undefined follows the values and limits. */
    extent?: (number | undefined)[];
    /** The first and last time of the axis. */
    span: [number, number];
    format: (value: number) => string;
    /** The axis of a measurement need not start at zero, and its lines can have gaps. */
    scale: 'amount' | 'bytes' | 'measurement';
    /** A text in the middle of the plot. */
    note?: string | undefined;
    /** Controls beside the title. */
    tools?: Snippet;
    height?: number;
    /** Whether a null amount is unknown, and must not read as zero. */
    hasUnknowns?: boolean;
    /** Lets the user drag across a time range. */
    onzoom?: (from: number, to: number) => void;
    /** Shown below the legend. */
    children?: Snippet;
  }

  let {
    title,
    series,
    times,
    values,
    bands,
    limits = [],
    periods = [],
    extent = [],
    span,
    format,
    scale,
    note,
    tools,
    height = 150,
    hasUnknowns = false,
    onzoom,
    children,
  }: Props = $props();

  const DAY_MS = 86_400_000;
  const DASHES = [[], [7, 4], [2, 3], [10, 3, 2, 3]];
  const compact = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });
  const precise = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 6 });

  let width = $state(0);
  let cursor = $state<number | null>();
  let showsTable = $state(false);
  let plot = $state.raw<uPlot>();

  const colors = $derived(series.map(({ color }) => color).join());
  const hasBands = $derived(!!bands);
  const dashes = $derived(hasBands ? [] : DASHES);

  function draw(target: HTMLElement): () => void {
    void theme.name;
    const [isBytes, isMeasurement] = [scale === 'bytes', scale === 'measurement'];
    const numbers = isMeasurement ? precise : compact;
    const color = (name: string) => (): string => getComputedStyle(target).getPropertyValue(`--${name}`);
    const names = colors ? colors.split(',') : [];
    const banded = hasBands ? names : [];
    const axis = { stroke: color('muted'), font: '12px system-ui', ticks: { show: false }, gap: 4 };
    const options: uPlot.Options = {
      width: untrack(() => width),
      height,
      ms: 1,
      padding: [8, 28, 0, 0],
      legend: { show: false },
      cursor: {
        y: false,
        drag: { x: !!onzoom, y: false, setScale: false, dist: 6 },
        sync: { key: 'charts' },
        points: { size: (_, line) => (line > 2 * banded.length ? 5 : 0) },
      },
      hooks: {
        setCursor: [(chart) => void (cursor = chart.cursor.idx)],
        setSelect: [zoom],
        drawAxes: [(chart) => untrack(() => drawLimits(chart, color('lost')()))],
      },
      scales: {
        x: { range: () => untrack(() => span) },
        y: isMeasurement
          ? { range: (_, min, max) => untrack(() => measuredRange(min, max)) }
          : { range: (_, __, max) => [0, Math.max(max * 1.1, isBytes ? 1024 : 2)] },
      },
      axes: [
        {
          ...axis,
          size: 26,
          gap: 9,
          space: () => (span[1] - span[0] > 2 * DAY_MS ? 100 : 84),
          grid: { show: false },
          values: (_, ticks, _axis, _space, distance) => ticks.map((at) => timeLabel(at, distance)),
        },
        {
          ...axis,
          size: isBytes || isMeasurement ? 64 : 42,
          space: isMeasurement ? height / 8 : 30,
          grid: { stroke: color('line'), width: 1 },
          incrs: isBytes ? Array.from({ length: 50 }, (_, power) => 2 ** power) : undefined,
          values: (_, ticks) => ticks.map((tick) => (isBytes ? bytes(tick) : numbers.format(tick))),
        },
      ],
      series: [
        {},
        // The edges of the bands are first, so that the lines are drawn over the bands.
        ...[...banded, ...banded].map(() => ({ stroke: 'transparent', points: { show: false } })),
        ...names.map((name, at) => ({
          stroke: color(name),
          width: hasBands ? 1.5 : 2,
          dash: dashes[at],
          points: { show: false, size: 5, fill: color(name), filter: isolated },
        })),
      ],
      bands: banded.map((name, at) => ({
        series: [2 * at + 2, 2 * at + 1],
        fill: () => `${color(name)()}${names.length > 2 ? '20' : '30'}`,
      })),
    };
    const made = (plot = new uPlot(options, [[], ...options.series.slice(1).map(() => [])], target));
    return () => made.destroy();
  }

  function measuredRange(min: number | null, max: number | null): uPlot.Range.MinMax {
    const [low = -Infinity, high = Infinity] = extent;
    const all = [min, max, ...extent, ...limits.map(({ value }) => value)]
      .filter((value) => typeof value === 'number')
      .filter((value) => low <= value && value <= high);
    if (!all.length) return [null, null];
    const padded = uPlot.rangeNum(Math.min(...all), Math.max(...all), 0.1, true);
    return [extent[0] ?? padded[0], extent[1] ?? padded[1]];
  }

  function drawLimits(chart: uPlot, color: string): void {
    const { ctx } = chart;
    const { left, top, width, height } = chart.bbox;
    ctx.save();
    ctx.beginPath();
    ctx.rect(left, top, width, height);
    ctx.clip();
    ctx.fillStyle = `${color}1c`;
    for (const [start, end] of periods) {
      const x = chart.valToPos(start, 'x', true);
      ctx.fillRect(x, top, Math.max(1, chart.valToPos(end, 'x', true) - x), height);
    }
    ctx.strokeStyle = color;
    ctx.lineWidth = devicePixelRatio;
    ctx.setLineDash([7 * devicePixelRatio, 4 * devicePixelRatio]);
    ctx.beginPath();
    for (const { value } of limits) {
      const y = Math.round(chart.valToPos(value, 'y', true)) + 0.5;
      ctx.moveTo(left, y);
      ctx.lineTo(left + width, y);
    }
    ctx.stroke();
    ctx.restore();
  }

  function zoom(chart: uPlot): void {
    const { left, width } = chart.select;
    if (!width) return;
    chart.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    onzoom?.(chart.posToVal(left, 'x'), chart.posToVal(left + width, 'x'));
  }

  /** The value under the cursor, or the one from which the line continues there. */
  function shownValue(line: number): number | null | undefined {
    if (typeof cursor !== 'number') return values[line]?.findLast((one) => hasUnknowns || typeof one === 'number');
    return values[line]?.slice(0, cursor + 1).findLast((one) => one !== undefined);
  }

  function bandText(line: number, at: number): string {
    const [value, low, high] = [values[line], ...(bands?.[line] ?? [])].map((all) => all?.[at]);
    return typeof value === 'number' ? `${format(value)} (${format(low ?? value)} to ${format(high ?? value)})` : '–';
  }

  /** The positions of the values that no line reaches. */
  function isolated({ data }: uPlot, line: number): number[] {
    const has = (at: number): boolean => typeof data[line]?.[at] === 'number';
    const isGap = (at: number): boolean => data[0][at] === undefined || data[line]?.[at] === null;
    return scale === 'measurement' ? [...data[0].keys()].filter((at) => has(at) && isGap(at - 1) && isGap(at + 1)) : [];
  }

  /** As precise as the distance between the ticks requires. */
  function timeLabel(at: number, distanceMs: number): string {
    const text = time(at);
    if (distanceMs >= DAY_MS) return text.slice(0, 10);
    return text.slice(span[1] - span[0] > 2 * DAY_MS ? 5 : 11, distanceMs < 60_000 ? 19 : 16);
  }

  $effect(() => plot?.setSize({ width, height }));
  $effect(() => {
    void [limits, periods, extent];
    plot?.setData([times, ...(bands?.flat() ?? []), ...values]);
  });
</script>

<section class="card" aria-label={title}>
  <div class="row">
    <h2>{title}</h2>
    {@render tools?.()}
    <button class={['small quiet', { end: !onzoom }]} onclick={() => (showsTable = !showsTable)}>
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
        ...series.map(({ label }, line) =>
          bands
            ? { title: label, value: (at: number) => bandText(line, at) }
            : {
                title: label,
                as: format,
                isUnknown: (at: number) => hasUnknowns && values[line]?.[at] === null,
                // As text, a measured zero is shown like any other value.
                value: (at: number) => (scale === 'measurement' ? values[line]?.[at]?.toString() : values[line]?.[at]),
              },
        ),
      ]}
      empty="No samples yet."
    />
  {:else}
    <div class="plot" style:height="{height}px" bind:clientWidth={width}>
      <div aria-hidden="true" {@attach draw}></div>
      {#if note}<p class="muted">{note}</p>{/if}
    </div>
    <ul class="row small">
      {#each series as { label, color }, line (line)}
        {const value = $derived(shownValue(line))}
        <li>
          <svg style:color="var(--{color})" width="18" height="8" aria-hidden="true">
            <path d="M0 4h18" stroke-dasharray={dashes[line]?.join()} />
          </svg>
          <bdi class="muted">{label}</bdi>
          <b>
            {hasUnknowns && typeof value !== 'number'
              ? 'Unknown'
              : typeof value === 'number' || scale !== 'measurement'
                ? format(value ?? 0)
                : '–'}
          </b>
        </li>
      {/each}
      {#each limits as { label }, at (at)}
        <li>
          <svg style:color="var(--lost)" width="18" height="8" aria-hidden="true"><path d="M0 4h7m4 0h7" /></svg>
          <span class="muted">{label}</span>
        </li>
      {/each}
      {#if onzoom && typeof cursor === 'number'}<li class="muted">at {time(times[cursor] ?? 0)}</li>{/if}
    </ul>
    {@render children?.()}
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
  }

  .plot :global(.u-select) {
    background: color-mix(in srgb, var(--in) 20%, transparent);
  }

  h2,
  li {
    overflow-wrap: anywhere;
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
