<!-- @component The excursions in a chart's time range, and each device's time outside the limits. -->
<script lang="ts">
  import Table from '../../components/Table.svelte';
  import { csv, download } from '../../lib/download';
  import { count, duration, measured, plural, time, visible } from '../../lib/format';
  import { conditionOf, covered, type Excursion, type Report } from './excursions';
  import { LINES_MAX, type Span } from './series';

  interface Props {
    /** The collection's name. */
    name: string;
    report: Report;
    range: Span;
    spanOf: (excursion: Excursion) => Span;
  }

  let { name, report, range, spanOf }: Props = $props();

  const SHOWN = 5;

  let showsAll = $state(false);
  const all = $derived(report.excursions);
  const totals = $derived.by(() => {
    const outside = all.filter((one) => !one.silent_seconds);
    const totalOf = (topic: string): number =>
      lengthOf(covered(outside.filter((one) => one.topic === topic).map(spanOf), range));
    return [...new Set(outside.map(({ topic }) => topic))]
      .map((topic) => ({ topic, ms: totalOf(topic) }))
      .sort((a, b) => b.ms - a.ms);
  });

  function lengthOf(spans: Span[]): number {
    return spans.reduce((sum, [start, end]) => sum + end - start, 0);
  }

  /** Unlike `duration`, this does not round to hours or days. */
  function precisely(ms: number): string {
    const minutes = Math.round(ms / 60_000);
    return minutes < 60 ? duration(ms) : `${count(Math.floor(minutes / 60))} h ${minutes % 60} min`;
  }

  function noteOf({ approximate, withdrawn }: Excursion): string {
    return [approximate && 'Approximate', withdrawn && 'Withdrawn'].filter(Boolean).join(', ');
  }

  function exportAll(): void {
    const iso = (ms: number | null | undefined): string => (ms ? new Date(ms).toISOString() : '');
    const rows = all.map((e) => [e.topic, e.alert, conditionOf(e), iso(e.start), iso(e.end), e.peak ?? '', noteOf(e)]);
    download(`${name}-excursions.csv`, csv([['Topic', 'Alert', 'Condition', 'Start', 'End', 'Peak', 'Note'], ...rows]));
  }
</script>

<section aria-label="Excursions">
  <div class="row">
    <h2>Excursions</h2>
    <div class="row end">
      {#if all.length > SHOWN}
        <button class="small" onclick={() => (showsAll = !showsAll)}>
          Show {showsAll ? 'fewer' : `all ${count(all.length)}`}
        </button>
      {/if}
      {#if all.length}<button class="small" onclick={exportAll}>Export CSV</button>{/if}
    </div>
  </div>
  {#if report.truncated}
    <p class="notice warn" role="status">
      Only the newest excursions are shown and counted. Select a device or a shorter time range.
    </p>
  {/if}
  {#if totals.length}
    {const parts = $derived(
      totals.slice(0, LINES_MAX).map(({ topic, ms }) => `${visible(topic)} for ${precisely(ms)}`),
    )}
    {const others = $derived(totals.length - parts.length)}
    <p>
      Outside the limits in this time range: {parts.join(', ')}{others
        ? `, and ${plural(others, 'other device')}`
        : ''}.
      <span class="muted">Periods that were too short to raise an alert do not count.</span>
    </p>
  {/if}
  <Table
    label="Excursions"
    rows={showsAll ? all : all.slice(0, SHOWN)}
    key={({ id }) => String(id)}
    columns={[
      { title: 'Topic', as: 'name', value: (e) => e.topic },
      { title: 'Alert', value: (e) => `${e.alert}: ${conditionOf(e)}` },
      { title: 'Start', value: (e) => time(e.start) },
      { title: 'End', value: (e) => (e.end ? time(e.end) : 'Not ended'), tone: (e) => !e.end && 'lost' },
      { title: 'Duration', as: precisely, value: (e) => lengthOf([spanOf(e)]) },
      { title: 'Peak', as: measured, value: (e) => e.peak?.toString() },
      { title: 'Note', value: noteOf, hidden: !all.some(noteOf) },
    ]}
    empty="No alert on this field was raised for this time range. Other fields may have alerts."
  />
</section>

<style>
  section {
    display: grid;
    gap: 10px;
    grid-template-columns: minmax(0, 1fr);
  }

  p {
    overflow-wrap: anywhere;
  }
</style>
