<!-- @component One page of a result, with columns for its most frequent fields and a dialog for a whole row. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import type { Column } from '../../components/column';
  import Table from '../../components/Table.svelte';
  import { attempt } from '../../lib/feedback.svelte';
  import { count, time } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { save, type Exported } from './export';
  import { PAGE_ROWS } from './query.svelte';
  import RowDialog from './RowDialog.svelte';
  import { BROKER_FIELDS, cellOf, deviceTimeOf, pathsOf, shortenedPath, type Row } from './rows';

  interface Props {
    rows: Row[];
    /** The number of rows before this page. */
    skip: number;
    /** The size of the whole result, such as "120 matches". */
    total: string;
    /** The address of the next page, if there is one. */
    next: string | undefined;
    /** Whether the rows are stored documents, which start with their time and source. */
    areDocuments?: boolean;
    empty: string | Snippet;
    /** The name of an exported file, without its ending. */
    name: string;
    /** Reads the whole result for an export. */
    readAll: () => Promise<Exported>;
  }

  let { rows, skip, total, next, areDocuments = false, empty, name, readAll }: Props = $props();

  const COLUMNS_MAX = 16;
  const SOURCES = { _topic: 'Topic', _exchange: 'Exchange', _routing_key: 'Routing key' };

  let opened = $state.raw<Row>();
  const hasTimes = $derived(areDocuments && rows.every(deviceTimeOf));
  const paths = $derived(
    pathsOf(rows, (path) => !areDocuments || !(BROKER_FIELDS.includes(path) || (hasTimes && path === '_time'))),
  );
  const previous = $derived(
    route.with(skip > PAGE_ROWS ? { skip: skip - PAGE_ROWS } : { skip: undefined, newest: undefined }),
  );

  let isExporting = $state(false);

  async function exportAs(format: 'csv' | 'json'): Promise<void> {
    if (isExporting) return;
    isExporting = true;
    await attempt(async () => save(name, format, await readAll()));
    isExporting = false;
  }

  function column(path: string, title = shortenedPath(path, 32)): Column<Row> {
    return {
      title,
      as: 'name',
      value: ({ fields }) => cellOf(fields.get(path) ?? ''),
      hidden: !rows.some(({ fields }) => fields.has(path)),
    };
  }

  const columns: Column<Row>[] = $derived([
    { title: 'Received', value: ({ fields }) => time(Number(fields.get('_received_at'))), hidden: !areDocuments },
    { title: 'Device time', value: (row) => time(deviceTimeOf(row) ?? 0), hidden: !hasTimes },
    ...(areDocuments ? Object.entries(SOURCES).map(([path, title]) => column(path, title)) : []),
    ...paths.slice(0, COLUMNS_MAX).map((path) => column(path)),
  ]);
  const numberOf = (row: Row): number => skip + rows.indexOf(row) + 1;
  const noun = $derived(areDocuments ? 'document' : 'row');
</script>

{#snippet view(row: Row)}
  <button aria-label="View {noun} {numberOf(row)}" onclick={() => (opened = row)}>View</button>
{/snippet}

<div class="results">
  {#if rows.length || skip}
    <div class="row">
      <span role="status">
        {#if rows.length && (skip || next)}{count(skip + 1)}–{count(skip + rows.length)} of{/if}
        {total}
      </span>
      {#if paths.length > COLUMNS_MAX}
        <span class="muted">· Select View for the other fields</span>
      {/if}
      <div class="row end">
        {#if skip}<a class="button small" href={previous}>Previous</a>{/if}
        {#if next}<a class="button small" href={next}>Next</a>{/if}
        <button class="small" aria-disabled={isExporting} onclick={() => exportAs('csv')}>Export CSV</button>
        <button class="small" aria-disabled={isExporting} onclick={() => exportAs('json')}>Export JSON</button>
      </div>
    </div>
  {/if}
  <Table
    label="Results"
    {rows}
    key={(row) => String(numberOf(row))}
    columns={[...columns, { title: '', cell: view }]}
    empty={skip ? 'There are no more results.' : empty}
  />
</div>
{#if opened}
  <RowDialog title={areDocuments ? 'Document' : 'Row'} json={opened.json} onclose={() => (opened = undefined)} />
{/if}

<style>
  .results {
    display: grid;
    gap: 10px;
    grid-template-columns: minmax(0, 1fr);
  }

  /* Each row is one line, and its button stays in view while the table scrolls sideways. */
  @media (min-width: 761px) {
    .results :global(td) {
      white-space: nowrap;
    }

    .results :global(td .mono) {
      min-width: 0;
      overflow: hidden;
      text-overflow: ellipsis;
    }

    .results :global(:is(th, td):last-child) {
      position: sticky;
      right: 0;
      background: var(--surface);
    }

    .results :global(tbody tr:is(:hover, :focus-within) td) {
      background: var(--page);
    }
  }
</style>
