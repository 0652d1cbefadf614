<!-- @component The series of a collection: a chart of one field by device time, and its devices. -->
<script lang="ts">
  import Field from '../../components/Field.svelte';
  import Filter from '../../components/Filter.svelte';
  import { time, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { chosenOf, listed } from './devices';
  import Devices from './Devices.svelte';
  import { queried, repeatQueries, type Target } from './query.svelte';
  import { shortened, shortenedPath } from './rows';
  import { devicesOf, fieldsOf, LINES_MAX, TOGETHER, type Span } from './series';
  import SeriesChart from './SeriesChart.svelte';

  let { target }: { target: Target } = $props();

  const OFFERED_MAX = 1000;
  const RETRY_MS = 5000;

  let runs = $state(0);
  const described = queried((signal) => {
    void runs;
    return fieldsOf(target, signal);
  });
  const about = $derived(typeof described.data === 'object' ? described.data : undefined);
  const names = $derived(about?.fields.toSorted((a, b) => b.topics - a.topics).map(({ name }) => name) ?? []);
  // An update does not replace the field that the page opened with.
  let opened: string | undefined;
  const field = $derived(route.get('field') || ((opened = names.find((name) => name === opened) ?? names[0]) ?? ''));
  const topic = $derived(route.get('topic'));
  const by = $derived([TOGETHER, ...(about?.levels ?? [])].find((one) => one === route.get('by')) ?? 'topic');

  $effect(() => {
    if (described.isRunning || described.error || names.length) return;
    const timer = setTimeout(() => runs++, RETRY_MS);
    return () => clearTimeout(timer);
  });

  repeatQueries(() => runs++);

  const latest = queried(async (signal) => {
    if (!about || !names.length) return undefined;
    const stored: Span = [about.first_time ?? 0, (about.last_time ?? 0) + 1];
    const own = { field, topic, stored, atMs: Date.now() };
    return { ...own, devices: await devicesOf(target, field, topic, signal) };
  });
  const rows = $derived(latest.data ? listed(latest.data.devices, latest.data.atMs) : []);
  const chosen = $derived(chosenOf(latest.data?.devices ?? []));
  const topics = $derived(chosen.length ? chosen : rows.slice(0, LINES_MAX).map((device) => device.topic));
  const error = $derived(described.error ?? latest.error);
  const isBusy = $derived(described.isRunning || latest.isRunning);
</script>

{#if names.length || error}
  <div class="row controls">
    <Field label="Field">
      <select
        bind:value={() => field, (field) => route.set({ field, page: undefined, low: undefined, high: undefined })}
      >
        {#each new Set([...names.slice(0, OFFERED_MAX), field]) as name (name)}
          <option value={name}>{shortenedPath(name, 40)}</option>
        {/each}
      </select>
    </Field>
    <Field label="Lines">
      <select bind:value={() => by, (by) => route.set({ by })}>
        <option value="topic">Each device</option>
        {#each about?.levels ?? [] as level (level)}<option value={level}>By {shortened(level, 40)}</option>{/each}
        <option value={TOGETHER}>All together</option>
      </select>
    </Field>
    <Field label="Topic filter">
      <Filter label="Topic filter" placeholder="Such as site/+/fridge/#" parameter="topic" />
    </Field>
    <div class="row end">
      {#if latest.data}<span class="muted small">As of {time(latest.data.atMs).slice(11)}</span>{/if}
      <button aria-busy={isBusy} onclick={() => runs++}>Refresh</button>
    </div>
  </div>
{/if}
{#if error}
  <p class="notice lost" role="alert">{visible(error)}</p>
{:else if typeof described.data === 'string'}
  <p class="notice warn" role="status">
    <b>The series are not ready:</b>
    {visible(described.data)}. This page keeps checking.
  </p>
{:else if about && !names.length}
  <p class="empty">There are no readings yet. Publish JSON with a number, such as <code>{'{"celsius": 4.1}'}</code>.</p>
{:else if !latest.data}
  <p class="empty" aria-busy="true">Loading…</p>
{:else if !latest.data.devices.length}
  <p class="empty">
    No device has this field{latest.data.topic &&
      ' and matches the topic filter. Use + for one level, and # for the rest'}.
  </p>
{:else}
  {#if by !== 'topic' || topics.length}
    <SeriesChart {target} of={latest.data} {by} {topics} isChosen={chosen.length > 0} />
  {/if}
  <Devices name={target.name} of={latest.data} {rows} {chosen} />
{/if}

<style>
  .controls {
    align-items: end;
    gap: 8px 12px;
  }
</style>
