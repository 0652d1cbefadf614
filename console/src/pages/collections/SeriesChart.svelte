<!-- @component A field by device time: the average of each line, in a band from minimum to maximum. -->
<script lang="ts">
  import { messageOf } from '../../api';
  import Plot from '../../components/Plot.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import { csv, download } from '../../lib/download';
  import { count, duration, measured, plural, time, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import type { Latest } from './devices';
  import { covered, excursionsOf, limitsOf, spanReader } from './excursions';
  import Excursions from './Excursions.svelte';
  import { naturalOf, queried, type Target } from './query.svelte';
  import { shortenedPath } from './rows';
  import {
    aligned,
    fittedLinesOf,
    LINES_MAX,
    linesOf,
    millisecondsOf,
    SPAN_MIN_MS,
    TIME_ZONE,
    TOGETHER,
    type Lines,
    type Span,
  } from './series';
  import { RANGES } from './timeline';

  interface Props {
    target: Target;
    of: Latest;
    by: string;
    /** The devices to draw, and whether the user has selected them. */
    topics: string[];
    isChosen: boolean;
  }

  let { target, of, by, topics, isChosen }: Props = $props();

  const TIME_MAX = Date.UTC(9000, 0);
  /** The default range, which ends at the latest reading of the devices that are drawn. */
  const RECENT = { id: '', title: 'Recent', lengthMs: 7 * 86_400_000 };
  const CUSTOM = { id: 'custom', title: 'Custom' };

  // These are numbers and strings, so that other changes of the address do not repeat the query.
  const from = $derived(naturalOf(route.get('from')));
  const to = $derived(Math.min(naturalOf(route.get('to')), TIME_MAX));
  const preset = $derived(RANGES.find(({ id }) => id === route.get('range')));
  const drawn = $derived(JSON.stringify(by === 'topic' ? topics : []));
  const isCustom = $derived(from < to);
  const isDrawn = ({ topic }: { topic: string }): boolean => by !== 'topic' || topics.includes(topic);
  const latestTime = $derived(of.devices.filter(isDrawn).reduce((latest, { time }) => Math.max(latest, time), 0));
  const span = $derived.by((): Span => {
    if (isCustom) return [from, to];
    if (preset?.ageMs) return [of.atMs - preset.ageMs, of.atMs];
    const end = preset ? of.stored[1] : latestTime + 1;
    const start = Math.max(of.stored[0], preset ? 0 : end - RECENT.lengthMs);
    return [Math.min(start, end - SPAN_MIN_MS), end];
  });
  /** Changes with what the user has asked for, but not with an update. */
  const view = $derived(JSON.stringify([of.field, of.topic, by, drawn, from, to, preset?.id]));
  const chosen = $derived(isChosen ? drawn : '[]');

  const chart = queried(async (signal) => {
    const { field, topic } = of;
    const read = isCustom || preset?.ageMs ? linesOf : fittedLinesOf;
    // A silence starts after the latest reading, so only a custom range limits the end.
    const range = { from: String(span[0]), to: isCustom ? String(to) : undefined };
    const asked = view;
    const [lines, report] = await Promise.all([
      read(target, { field, topic, by, topics: JSON.parse(drawn), span }, signal),
      excursionsOf(target, { field, topic, ...range }, JSON.parse(chosen), signal).catch(messageOf),
    ]);
    return { ...lines, report, view: asked };
  });
  const shown = $derived(isCustom ? span : (chart.data?.selection.span ?? span));
  const report = $derived(typeof chart.data?.report === 'object' ? chart.data.report : undefined);
  const spanOf = $derived(spanReader(of));
  const outside = $derived(report?.excursions.filter((one) => !one.silent_seconds && isDrawn(one)).map(spanOf) ?? []);
  const [low, high] = $derived(
    ['low', 'high']
      .map((end) => parseFloat(route.get(end)))
      .map((value) => (Number.isFinite(value) ? value : undefined)),
  );

  let typed = $derived({ from: local(span[0]), to: local(span[1]) });

  function local(ms: number): string {
    return time(ms).replace(' ', 'T');
  }

  function show(start: number, end: number): void {
    const from = Math.max(0, Math.floor(start / 1000) * 1000);
    route.go(route.with({ from, to: Math.max(Math.ceil(end / 1000) * 1000, from + SPAN_MIN_MS) }));
  }

  function zoom(factor: number): void {
    const [middle, half] = [(shown[0] + shown[1]) / 2, (factor * (shown[1] - shown[0])) / 2];
    // Zooming out adds no future times.
    const excess = Math.max(0, middle + half - Math.max(span[1], of.stored[1], of.atMs));
    show(middle - half - excess, middle + half - excess);
  }

  function select(range: string | undefined): void {
    if (range === CUSTOM.id) show(...shown);
    else route.go(route.with({ range, from: undefined, to: undefined }));
  }

  function onsubmit(event: SubmitEvent): void {
    event.preventDefault();
    const [one, other] = [Date.parse(typed.from), Date.parse(typed.to)];
    show(Math.min(one, other), Math.max(one, other));
  }

  function exportAll({ selection: { field, by }, lines }: Lines): void {
    const group = by === 'topic' || by === TOGETHER ? 'Topic' : by;
    const rows = lines.flatMap(({ label, buckets }) =>
      buckets.map((b) => [new Date(b.time).toISOString(), label, field, b.count, b.min, b.max, b.avg, b.last]),
    );
    const titles = ['Time', group, 'Field', 'Count', 'Minimum', 'Maximum', 'Average', 'Last'];
    download(`${target.name}-series.csv`, csv([titles, ...rows]));
  }

  /** Says which lines are left out. */
  function extentOf({ selection, lines, groups }: Lines): string {
    if (groups > lines.length) {
      return `Showing the first ${lines.length} of ${count(groups)} values of ${visible(selection.by)}. Use the topic filter for others.`;
    }
    if (selection.by !== 'topic' || lines.length >= of.devices.length) return '';
    const part = `Showing ${lines.length} of ${plural(of.devices.length, 'device')}`;
    return isChosen
      ? `${part}, as selected below.`
      : `${part}, from the top of the list. Select up to ${LINES_MAX} there.`;
  }
</script>

<div class="row">
  <RangePicker
    ranges={[RECENT, ...RANGES, CUSTOM]}
    selected={isCustom ? CUSTOM.id : (preset?.id ?? RECENT.id)}
    onselect={select}
  />
  {#if isCustom}
    <form class="row" {onsubmit}>
      {#each [['from', 'From'], ['to', 'To']] as const as [end, label] (end)}
        <input
          type="datetime-local"
          step="1"
          max="8999-12-31T00:00"
          required
          aria-label={label}
          bind:value={() => typed[end], (text) => (typed = { ...typed, [end]: text })}
        />
      {/each}
      <button>Apply</button>
    </form>
  {/if}
  <div class="row end">
    <span class="muted small">Vertical axis</span>
    {#each [['low', 'Minimum'], ['high', 'Maximum']] as const as [end, label] (end)}
      <input
        class="axis"
        type="number"
        step="any"
        aria-label="{label} of the vertical axis"
        placeholder={label.slice(0, 3)}
        value={route.get(end)}
        onchange={({ currentTarget }) => route.set({ [end]: currentTarget.value })}
      />
    {/each}
  </div>
</div>
{#if chart.error}
  <p class="notice lost" role="alert">The chart failed: {visible(chart.error)}</p>
{:else if chart.data}
  {const result = $derived(chart.data)}
  {const { times, values, bands } = $derived(aligned(result))}
  {const [start, end] = $derived(result.selection.span)}
  {#if result.isTruncated}
    <p class="notice warn" role="status">
      Retention has deleted some readings of this time range, so the chart is incomplete.
    </p>
  {/if}
  {#if result.lines.some(({ buckets }) => buckets.some((bucket) => bucket.approximate))}
    <p class="notice" role="status">
      Older periods are approximate, because the rollups that remain do not begin at the same times as the periods in {TIME_ZONE}.
    </p>
  {/if}
  <div aria-busy={result.view !== view}>
    <Plot
      title={shortenedPath(result.selection.field, 60)}
      series={result.lines.map(({ label }, at) => ({ label: visible(label), color: `series-${at + 1}` }))}
      {times}
      {values}
      {bands}
      limits={limitsOf(report?.alerts ?? [], result.selection.field)}
      periods={covered(outside, [start, end])}
      extent={(low ?? -Infinity) < (high ?? Infinity) ? [low, high] : []}
      span={[Math.min(start, times[0] ?? start), end]}
      format={measured}
      scale="measurement"
      height={300}
      note={result.view !== view ? 'Loading…' : times.length ? undefined : 'No readings in this time range'}
      onzoom={show}
    >
      {#snippet tools()}
        <span class="muted small">Average, minimum and maximum per {duration(millisecondsOf(result.step))}</span>
        <button class="small end" onclick={() => zoom(0.5)}>Zoom in</button>
        <button class="small" onclick={() => zoom(2)}>Zoom out</button>
        <button class="small" disabled={!isCustom} onclick={() => select(preset?.id)}>Reset</button>
        <button class="small" onclick={() => exportAll(result)}>Export CSV</button>
      {/snippet}
      <p class="muted small">{extentOf(result)} Drag across the chart to zoom. Times are in {TIME_ZONE}.</p>
    </Plot>
  </div>
  {#if !report}
    <p class="notice warn" role="status">
      <b>The limits and excursions are unknown:</b>
      {visible(String(result.report))}
    </p>
  {:else if report.excursions.length || report.alerts.some(({ field }) => !field || field === result.selection.field)}
    <Excursions name={target.name} {report} range={[start, end]} {spanOf} />
  {/if}
{:else}
  <p class="empty" aria-busy="true">Loading…</p>
{/if}

<style>
  .axis {
    width: 88px;
  }
</style>
