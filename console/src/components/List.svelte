<!-- @component A table that the server filters, sorts and pages, with CSV export. -->
<script lang="ts" generics="Row">
  import type { Snippet } from 'svelte';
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
  }

  let { label, list, key, columns, empty, tools }: Props = $props();

  const named = (parameter: string): string => list.prefix + parameter;
  const pageHref = (page: number): string => route.with({ [named('page')]: page > 1 ? page : undefined });
  const order = $derived({
    by: list.sort,
    href: (sort: string) => route.with({ [named('sort')]: sort, [named('page')]: undefined }),
  });

  async function exportAll(): Promise<void> {
    const exported = columns.filter((column) => column.value);
    const rows: unknown[][] = [exported.map((column) => column.title)];
    for (let page = 1, pages = 1; page <= pages; page++) {
      const response = await session.send(list.address(page, 500));
      const missing = missingNames(response.headers.get('Menzil-Missing-Vhosts'));
      if (missing) throw new Error(`The export would lack virtual host ${missing}. Select another one, or try later.`);
      const { items, page_count } = await jsonOf<Page<Row>>(response);
      rows.push(...items.map((row) => exported.map((column) => column.value?.(row))));
      pages = page_count;
    }
    download(`${label.replaceAll(' ', '-')}.csv`, csv(rows));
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
          {#if page_count > 1}· page {count(page)} of {count(page_count)}{/if}
        </span>
        {#if page > 1}<a class="button small" href={pageHref(page - 1)}>Previous</a>{/if}
        {#if page < page_count}<a class="button small" href={pageHref(page + 1)}>Next</a>{/if}
        <button class="small" onclick={() => attempt(exportAll)}>Export CSV</button>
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
        empty={list.missing ? 'Unknown.' : route.get(named('q')) ? noMatch : empty}
      />
    {/snippet}
  </Loaded>
</div>

<style>
  .list {
    display: grid;
    gap: 10px;
    grid-template-columns: minmax(0, 1fr);
  }

  .row:not(:has(*)) {
    display: none;
  }
</style>
