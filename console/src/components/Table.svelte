<!-- @component Rows that update in place. They keep their order while the user's focus or selection is among them. -->
<script lang="ts" generics="Row">
  import { untrack, type Snippet } from 'svelte';
  import { stream } from '../api/stream.svelte';
  import { visible, visibleName } from '../lib/format';
  import { route } from '../lib/route.svelte';
  import type { Column } from './column';
  import Name from './Name.svelte';
  import type { Selection } from './selection.svelte';

  interface Props {
    label: string;
    rows: Row[];
    key: (row: Row) => string;
    columns: Column<Row>[];
    /** A sentence, or more, for when there are no rows. */
    empty?: string | Snippet;
    order?: { by: string; href: (sort: string) => string };
    /** Gives each row a checkbox. */
    selection?: Selection<Row> | undefined;
  }

  let { label, rows, key, columns: all, empty = 'None.', order, selection }: Props = $props();

  const columns = $derived(all.filter((column) => !column.hidden));
  let body = $state<HTMLElement>();
  let shown = $state.raw<[string, Row][]>([]);
  let shownView = '';
  let focusMoves = $state(0);

  $effect.pre(() => {
    void focusMoves;
    // Names that are not UTF-8 can look alike, so a key may repeat.
    const fresh = new Map<string, Row>(); // eslint-disable-line svelte/prefer-svelte-reactivity
    for (const row of rows) fresh.set(fresh.has(key(row)) ? `${key(row)} ${fresh.size}` : key(row), row);
    untrack(() => {
      // The first rows after the user's own change replace the old ones.
      const view = `${stream.changes} ${route.with({})}`;
      const isHeld = view === shownView && held();
      shownView = view;
      const kept = isHeld ? shown.filter(([id], at) => fresh.has(id) || held(at)) : [];
      shown = [...new Map([...kept, ...fresh])];
    });
  });

  /** Whether the focus or a selection is in the rows, or in one of them. */
  function held(at?: number): boolean {
    const [within, text] = [at === undefined ? body : body?.children[at], getSelection()];
    if (!within) return false;
    if (text?.type === 'Range' && text.containsNode(within, true)) return true;
    return within.contains(document.activeElement) && (at === undefined || document.activeElement?.tagName === 'A');
  }

  function sortHref({ sort = '', as }: Column<Row>): string | undefined {
    const isDescending = order?.by === sort || (order?.by !== `-${sort}` && typeof as === 'function');
    return order?.href(isDescending ? `-${sort}` : sort);
  }
</script>

<div class="table">
  {#if shown.length}
    <table class={{ selectable: selection }} aria-label={label}>
      <thead>
        <tr>
          {#each columns as column, at (at)}
            {const sorted = $derived(
              !column.sort
                ? undefined
                : order?.by === column.sort
                  ? 'ascending'
                  : order?.by === `-${column.sort}`
                    ? 'descending'
                    : undefined,
            )}
            <th scope="col" class={{ number: typeof column.as === 'function' }} aria-sort={sorted}>
              {#if selection && at === 0}
                {const selected = $derived(rows.filter((row) => selection.has(row)).length)}
                <input
                  type="checkbox"
                  aria-label="Select the {label} on this page"
                  checked={selected === rows.length}
                  disabled={selection.isFull && selected < rows.length}
                  indeterminate={selected > 0 && selected < rows.length}
                  onchange={({ currentTarget }) => selection.set(rows, currentTarget.checked)}
                />
              {/if}
              {#if column.sort && order}
                <a href={sortHref(column)}>
                  {column.title}{#if sorted}<span aria-hidden="true">
                      &nbsp;{sorted === 'ascending' ? '↑' : '↓'}
                    </span>{/if}
                </a>
              {:else if column.title}{column.title}{:else}<span class="unseen">Actions</span>{/if}
            </th>
          {/each}
        </tr>
      </thead>
      <tbody bind:this={body} onfocusout={() => setTimeout(() => focusMoves++, 500)}>
        {#each shown as [id, row] (id)}
          <tr class={{ selected: selection?.has(row) }}>
            {#each columns as column, at (at)}
              {const value = $derived(column.value?.(row))}
              {const isUnknown = $derived(column.isUnknown?.(row))}
              {const isBlank = $derived(!isUnknown && !column.cell && !value && !(at === 0 && column.href))}
              <td
                data-label={column.title || undefined}
                class={[
                  (typeof column.as === 'function' || !column.title) && 'number',
                  isBlank ? 'blank muted' : column.tone?.(row),
                ]}
              >
                {#if selection && at === 0}<input
                    type="checkbox"
                    aria-label="Select {visibleName(String(value))}"
                    checked={selection.has(row)}
                    disabled={selection.isFull && !selection.has(row)}
                    onchange={({ currentTarget }) => selection.set([row], currentTarget.checked)}
                  />{/if}{#if isUnknown}Unknown
                {:else if column.cell}{@render column.cell(row)}
                {:else if isBlank}{typeof column.as === 'function' ? '–' : ''}
                {:else if column.as === 'name'}<Name text={String(value ?? '')} href={column.href?.(row)} />
                {:else}
                  {const text = $derived(column.as ? column.as(Number(value), row) : visible(String(value)))}
                  {#if column.href?.(row)}<a href={column.href(row)}>{text}</a>{:else}{text}{/if}
                {/if}
              </td>
            {/each}
          </tr>
        {/each}
      </tbody>
    </table>
  {:else}
    <div class="empty">
      {#if typeof empty === 'string'}<p>{empty}</p>{:else}{@render empty()}{/if}
    </div>
  {/if}
</div>
