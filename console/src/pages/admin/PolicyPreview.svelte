<!-- @component The queues and exchanges that a policy would match, and the policies that it would displace. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Table from '../../components/Table.svelte';
  import { count, visible } from '../../lib/format';
  import { objects } from './policy';

  interface Props {
    preview: Schema['PolicyPreview'];
    isLayered: boolean;
    /** The priority with which the policy would apply to all that it matches, if its own is too low. */
    winningPriority: number | undefined;
    onraise: (priority: number) => void;
    onlayer: () => void;
  }

  let { preview, isLayered, winningPriority, onraise, onlayer }: Props = $props();

  const SHOWN_MAX = 7;

  const { queues, exchanges } = $derived(preview);
  const winning = $derived(objects(queues.winning, exchanges.winning));
  const losing = $derived(objects(queues.matching - queues.winning, exchanges.matching - exchanges.winning));
  const released = $derived(objects(queues.released, exchanges.released));
  const displaced = $derived(
    Object.keys({ ...queues.displaced, ...exchanges.displaced }).map((name) => {
      const lost = objects(queues.displaced[name] ?? 0, exchanges.displaced[name] ?? 0);
      return `${isLayered ? 'Is layered over' : 'Displaces'} policy ${name} on ${lost}.`;
    }),
  );
  const rows = $derived(
    [
      ...queues.items.map((item) => ({ ...item, kind: 'queue' })),
      ...exchanges.items.map((item) => ({ ...item, kind: 'exchange' })),
    ].sort((a, b) => Number(b.wins) - Number(a.wins)),
  );
  let showsAll = $state(false);
  const shown = $derived(showsAll ? rows : rows.slice(0, SHOWN_MAX));
  const omitted = $derived(queues.matching + exchanges.matching - shown.length);
</script>

<p role="status">
  <b>{winning ? `Applies to ${winning}.` : 'It is not the first policy of any queue or exchange at present.'}</b>
  {visible(displaced.join(' '))}
  {#if displaced.length && !isLayered}
    They lose its settings, such as a dead letter exchange or retention, unless you add <code>layered</code>.
  {/if}
  {#if losing}Another policy takes precedence on {losing}. A layered policy can inherit from this one.{/if}
  {#if released}No longer applies to {released}.{/if}
</p>
{#if winningPriority !== undefined || (displaced.length && !isLayered)}
  <div class="row">
    {#if winningPriority !== undefined}
      <button type="button" class="small" onclick={() => onraise(winningPriority)}>
        Raise the priority to {winningPriority}
      </button>
    {/if}
    {#if displaced.length && !isLayered}
      <button type="button" class="small" onclick={onlayer}>Keep the displaced settings</button>
    {/if}
  </div>
{/if}
{#if rows.length}
  <Table
    label="Matches"
    rows={shown}
    key={({ kind, name }) => `${kind} ${name}`}
    columns={[
      { title: 'Name', as: 'name', value: (row) => row.name },
      { title: 'Kind', value: (row) => row.kind, hidden: !queues.matching || !exchanges.matching },
      { title: 'Policy now', as: 'name', value: (row) => row.current_policy },
      {
        title: 'Policy afterwards',
        value: (row) => (row.wins ? 'This policy' : row.new_policy),
        tone: (row) => (row.wins ? 'ok' : 'warn'),
      },
    ]}
  />
  {#if omitted}
    <div class="row muted small">
      {count(omitted)} more not shown
      {#if shown.length < rows.length}
        <button type="button" class="small" onclick={() => (showsAll = true)}>Show more</button>
      {/if}
    </div>
  {/if}
{/if}
