<!-- @component A table that the server filters, sorts and pages, with CSV export. -->
<script lang="ts" generics="Row">
  import { untrack, type Snippet } from 'svelte';
  import { session, type Page } from '../api';
  import { jsonOf, missingNames } from '../api/http';
  import type { LiveList } from '../api/live.svelte';
  import { csv, download } from '../lib/download';
  import { attempt } from '../lib/feedback.svelte';
  import { count } from '../lib/format';
  import { route } from '../lib/route.svelte';
  import type { Column } from './column';
  import Filter from './Filter.svelte';
  import Loaded from './Loaded.svelte';
  import { SELECTED_MAX, type Selection } from './selection.svelte';
  import Table from './Table.svelte';

  interface Props {
    /** What it lists, in the plural: "queues". */
    label: string;
    list: LiveList<Row>;
    key: (row: Row) => string;
    columns: Column<Row>[];
    /** What belongs here and how it gets here. */
    empty: string | Snippet;
    /** More controls beside the filter. */
    tools?: Snippet;
    /** Lets the user select rows, on any pages. */
    selection?: Selection<Row>;
    /** The buttons that act on the selected rows. */
    selected?: Snippet;
  }

  let { label, list, key, columns, empty, tools, selection, selected }: Props = $props();

  const named = (parameter: string): string => list.prefix + parameter;
  const pageHref = (page: number): string => route.with({ [named('page')]: page > 1 ? page : undefined });
  const order = $derived({
    by: list.sort,
    href: (sort: string) => route.with({ [named('sort')]: sort, [named('page')]: undefined }),
  });

  /** A new filter ends the selection, which could otherwise hold rows that no page shows. */
  const filter = $derived(JSON.stringify([route.vhost, route.get(named('q')), route.get(named('regex'))]));
  $effect(() => {
    void filter;
    untrack(() => selection?.clear());
  });

  function goToPage({ currentTarget: input }: { currentTarget: HTMLInputElement }): void {
    const page = Math.max(1, Math.min(Math.floor(input.valueAsNumber) || 1, Number(input.max)));
    input.value = String(page);
    route.go(pageHref(page));
  }

  /** The rows of all pages. */
  async function readAll(): Promise<Row[]> {
    const rows: Row[] = [];
    for (let page = 1, pages = 1; page <= pages; page++) {
      const response = await session.send(list.address(page, 500));
      const missing = missingNames(response.headers.get('Menzil-Missing-Vhosts'));
      if (missing) throw new Error(`The result would lack virtual host ${missing}. Select another one, or try later.`);
      const { items, page_count } = await jsonOf<Page<Row>>(response);
      rows.push(...items);
      pages = page_count;
    }
    return rows;
  }

  async function exportRows(isWanted: (row: Row) => boolean = () => true): Promise<void> {
    const exported = columns.filter((column) => column.value);
    const rows = (await readAll()).filter(isWanted).map((row) => exported.map((column) => column.value?.(row)));
    download(`${label.replaceAll(' ', '-')}.csv`, csv([exported.map((column) => column.title), ...rows]));
  }
</script>

{#snippet noMatch()}
  <p>No {label} match the filter.</p>
  <a class="button" href={route.with({ [named('q')]: undefined })}>Clear the filter</a>
{/snippet}

<div class="list">
  <div class="row">
    {#if list.data?.total_count !== 0 || route.get(named('q'))}
      <Filter label="Filter {label}" parameter={named('q')} resets={named('page')} />
      <label class="check muted">
        <input
          type="checkbox"
          checked={route.get(named('regex')) !== ''}
          onchange={(event) => route.set({ [named('regex')]: event.currentTarget.checked ? 1 : undefined })}
        />
        Regex
      </label>
    {/if}
    {@render tools?.()}
    {#if list.data?.total_count}
      {const { page, page_count, filtered_count, total_count } = $derived(list.data)}
      <div class="row end">
        <span class="muted">
          {filtered_count < total_count
            ? `${count(filtered_count)} of ${count(total_count)}`
            : `${count(total_count)} in total`}
        </span>
        {#if page > 1}<a class="button small" href={pageHref(page - 1)}>Previous</a>{/if}
        {#if page_count > 1}
          <label class="check muted">
            Page <input type="number" min="1" max={page_count} value={page} onchange={goToPage} /> of {count(
              page_count,
            )}
          </label>
        {/if}
        {#if page < page_count}<a class="button small" href={pageHref(page + 1)}>Next</a>{/if}
        <button class="small" onclick={() => attempt(exportRows)}>Export CSV</button>
      </div>
    {/if}
  </div>
  <Loaded of={list} what="virtual host or object">
    {#snippet children({ items })}
      <Table
        {label}
        rows={items}
        {key}
        {columns}
        {order}
        {selection}
        empty={list.missing ? 'Unknown.' : route.get(named('q')) ? noMatch : empty}
      />
    {/snippet}
  </Loaded>
  {#if selection?.size}
    {const matching = $derived(list.data?.filtered_count ?? 0)}
    <div class="row selection" role="group" aria-label="Selected {label}">
      <b role="status">{count(selection.size)} selected{selection.isFull ? ', which is the limit' : ''}</b>
      {#if selection.size < matching && !selection.isFull && matching <= SELECTED_MAX}
        <button class="small quiet" onclick={() => attempt(async () => selection.set(await readAll(), true))}>
          Select all {count(matching)}
        </button>
      {/if}
      <button class="small quiet" onclick={() => selection.clear()}>Clear selection</button>
      <div class="row end">
        <button onclick={() => attempt(() => exportRows((row) => selection.has(row)))}>Export selection</button>
        {@render selected?.()}
      </div>
    </div>
  {/if}
</div>

<style>
  .list {
    display: grid;
    gap: 10px;
    grid-template-columns: minmax(0, 1fr);
  }

  input[type='number'] {
    width: 60px;
    min-height: 24px;
    padding: 1px 6px;
  }

  .selection {
    position: sticky;
    bottom: 12px;
    padding: 8px 16px;
    border: 1px solid var(--in);
    border-radius: 8px;
    background: var(--surface);
    box-shadow: 0 6px 24px #0003;
  }

  .selection .quiet {
    color: var(--in);
  }

  .row:not(:has(*)) {
    display: none;
  }
</style>
