<!-- @component The latest reading of each device, with check boxes that select the chart's lines. -->
<script lang="ts">
  import Filter from '../../components/Filter.svelte';
  import Name from '../../components/Name.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import Table from '../../components/Table.svelte';
  import { csv, download } from '../../lib/download';
  import { count, duration, measured, time } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { arrivalOf, choose, order, silence, SILENCES, type Latest } from './devices';
  import { naturalOf, PAGE_ROWS } from './query.svelte';
  import { LINES_MAX, type Device } from './series';

  /** `name` is the collection's; `rows` are the devices that pass the list's filters, in its order. */
  let { name, of, rows, chosen }: { name: string; of: Latest; rows: Device[]; chosen: string[] } = $props();

  const pages = $derived(Math.ceil(rows.length / PAGE_ROWS));
  const page = $derived(Math.max(1, Math.min(naturalOf(route.get('page')), pages)));
  const ageOf = (device: Device): number => of.atMs - arrivalOf(device);
  const silences = $derived(
    SILENCES.map(({ id, title, ageMs }) => ({
      id,
      title: `${title} (${count(of.devices.filter((device) => ageOf(device) >= ageMs).length)})`,
    })),
  );

  function exportAll(): void {
    const all = rows.map((device) => {
      const { topic, value, time } = device;
      return [topic, of.field, value, new Date(time).toISOString(), Math.round(ageOf(device) / 1000)];
    });
    download(`${name}-devices.csv`, csv([['Topic', 'Field', 'Value', 'Time', 'Age in seconds'], ...all]));
  }
</script>

{#snippet device({ topic }: Device)}
  {const isChosen = $derived(chosen.includes(topic))}
  <label class="check">
    <input
      type="checkbox"
      checked={isChosen}
      disabled={!isChosen && chosen.length >= LINES_MAX}
      onchange={() => choose(isChosen ? chosen.filter((one) => one !== topic) : [...chosen, topic])}
    />
    <Name text={topic || '(empty)'} />
  </label>
{/snippet}

<section aria-label="Devices">
  <div class="row">
    <h2>Devices</h2>
    {#if chosen.length}
      <span class="muted">{chosen.length} selected, of at most {LINES_MAX}</span>
      <button class="small" onclick={() => choose([])}>Clear selection</button>
    {/if}
  </div>
  <div class="row">
    <Filter label="Filter devices" parameter="find" />
    <RangePicker
      label="Time without a reading"
      ranges={silences}
      selected={silence().id}
      onselect={(silent) => route.set({ silent, page: undefined })}
    />
    <div class="row end">
      {#if pages > 1}<span class="muted">Page {count(page)} of {count(pages)}</span>{/if}
      {#if page > 1}<a class="button small" href={route.with({ page: page - 1 })}>Previous</a>{/if}
      {#if page < pages}<a class="button small" href={route.with({ page: page + 1 })}>Next</a>{/if}
      <button class="small" onclick={exportAll}>Export CSV</button>
    </div>
  </div>
  <Table
    label="Devices"
    rows={rows.slice((page - 1) * PAGE_ROWS, page * PAGE_ROWS)}
    key={({ topic }) => topic}
    order={{ by: order(), href: (sort) => route.with({ sort, page: undefined }) }}
    columns={[
      { title: 'Topic', sort: 'topic', cell: device },
      // As text, a zero is shown like any other value.
      { title: 'Latest value', sort: 'value', as: measured, value: (d) => String(d.value) },
      { title: 'Since last arrival', sort: 'age', as: duration, value: (d) => String(ageOf(d)) },
      { title: 'Device time', value: (d) => time(d.time) },
    ]}
    empty="No devices match."
  />
</section>

<style>
  section {
    display: grid;
    gap: 10px;
    grid-template-columns: minmax(0, 1fr);
  }
</style>
