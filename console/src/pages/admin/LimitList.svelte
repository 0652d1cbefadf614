<!-- @component The virtual hosts or users that have limits, with their current use. -->
<script lang="ts">
  import { session } from '../../api';
  import type { LiveList } from '../../api/live.svelte';
  import List from '../../components/List.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { to } from '../../lib/route.svelte';
  import { LIMITS, OWNER, polledUse, setLimit, usage, usageTone, type Amounts, type Kind } from './limits.svelte';
  import LimitsForm from './LimitsForm.svelte';
  import RowActions from './RowActions.svelte';

  type Row = Partial<Record<Kind, string>> & { value: Amounts };

  let { kind, list, empty }: { kind: Kind; list: LiveList<Row>; empty: string } = $props();

  const mayChange = $derived(session.has('administrator'));
  const label = $derived(`${OWNER[kind].toLowerCase()} limits`);
  const ownerOf = (row: Row): string => row[kind] ?? '';
  const useOf = polledUse(
    () => kind,
    () => list.data?.items.map(ownerOf) ?? [],
  );
  let form = $state.raw<{ owner?: string; value?: Amounts }>();

  function clear(row: Row): void {
    confirm({
      title: `Clear the limits of ${ownerOf(row)}?`,
      text: `This removes ${Object.keys(row.value).join(' and ')}.`,
      action: 'Clear limits',
      run: async () => {
        for (const name of Object.keys(row.value)) await setLimit(kind, ownerOf(row), name, undefined);
        toast(`Cleared the limits of ${ownerOf(row)}.`);
      },
    });
  }
</script>

{#snippet buttons(row: Row)}
  <RowActions
    name="limits of {ownerOf(row)}"
    deleteLabel="Clear"
    onedit={() => (form = { owner: ownerOf(row), value: row.value })}
    ondelete={() => clear(row)}
  />
{/snippet}

<div class="row">
  <h2>{OWNER[kind]} limits</h2>
  {#if mayChange}<button class="small end" onclick={() => (form = {})}>Set {label}</button>{/if}
</div>
<List
  {label}
  {list}
  key={ownerOf}
  columns={[
    {
      title: OWNER[kind],
      as: 'name',
      sort: kind,
      value: ownerOf,
      href: (row) => (mayChange ? to[kind](ownerOf(row)) : undefined),
    },
    ...Object.entries(LIMITS[kind]).map(([name, title]) => ({
      title,
      sort: `value.${name}`,
      value: (row: Row) => usage(name, useOf(ownerOf(row))[name], row.value[name]),
      tone: (row: Row) => usageTone(useOf(ownerOf(row))[name], row.value[name]),
    })),
    { title: '', cell: buttons, hidden: !mayChange },
  ]}
  {empty}
/>
{#if form}<LimitsForm {kind} {...form} onclose={() => (form = undefined)} />{/if}
