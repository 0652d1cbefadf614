<!-- @component The leader and replicas of the catalog and of each virtual host, the least healthy first. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Filter from '../../components/Filter.svelte';
  import Name from '../../components/Name.svelte';
  import Table from '../../components/Table.svelte';
  import { count, visible } from '../../lib/format';
  import { href, route } from '../../lib/route.svelte';

  type Group = Schema['ClusterGroup'];

  interface Props {
    catalog: Group;
    vhosts: Group[];
    /** Offers to move a virtual host's leader. */
    onmove: ((group: Group) => void) | undefined;
  }

  let { catalog, vhosts, onmove }: Props = $props();

  const ROWS_MAX = 50;
  const STATES = {
    no_leader: { title: 'No leader', tone: 'lost' },
    quorum_critical: { title: 'Quorum critical', tone: 'warn' },
    under_replicated: { title: 'Under-replicated', tone: 'warn' },
    healthy: { title: 'Healthy', tone: 'ok' },
  };
  const rank = (group: Group): number => Object.keys(STATES).indexOf(group.state);

  const wanted = $derived(route.get('q').toLowerCase());
  const rows = $derived(
    [catalog, ...vhosts]
      .filter(({ name }) => (name ?? 'catalog').toLowerCase().includes(wanted))
      .sort((a, b) => rank(a) - rank(b)),
  );

  /** What is unusual about a replica, if anything. */
  function note(group: Group, node: string): string | undefined {
    if (group.receiving_snapshot.includes(node)) return 'receiving a snapshot';
    if (group.learners.includes(node)) return 'not voting';
    return group.online.includes(node) ? undefined : 'offline';
  }
</script>

{#snippet name({ name }: Group)}
  {#if typeof name === 'string'}
    <Name text={name} href={href(['queues'], { vhost: name })} />
  {:else}
    <span>Catalog <span class="muted small">(users and permissions)</span></span>
  {/if}
{/snippet}

{#snippet state({ state }: Group)}<span class="badge {STATES[state].tone}">{STATES[state].title}</span>{/snippet}

{#snippet leader({ leader }: Group)}<span class="leader">{visible(leader ?? '–')}</span>{/snippet}

{#snippet replicas(group: Group)}
  <span class="replicas">
    {#each [...group.members, ...group.learners].sort() as node (node)}
      {const text = $derived(note(group, node))}
      <span class={{ warn: text }}>{visible(node)}{text ? ` (${text})` : ''}</span>
    {/each}
  </span>
{/snippet}

{#snippet buttons(group: Group)}
  {#if typeof group.name === 'string' && group.leader}
    <button aria-label="Move leader of {visible(group.name)}" onclick={() => onmove?.(group)}>Move leader</button>
  {/if}
{/snippet}

<div class="row heading">
  <h2>Virtual hosts</h2>
  {#if vhosts.length > 10 || wanted}<Filter label="Filter virtual hosts" />{/if}
</div>
<Table
  label="virtual hosts"
  rows={rows.slice(0, ROWS_MAX)}
  key={({ name }) => JSON.stringify(name ?? null)}
  columns={[
    { title: 'Name', cell: name },
    { title: 'State', cell: state },
    { title: 'Leader', cell: leader },
    { title: 'Replicas', cell: replicas },
    { title: 'Lag (entries)', as: count, value: (group) => Math.max(0, ...Object.values(group.lag_entries)) },
    { title: '', cell: buttons, hidden: !onmove },
  ]}
  empty="No virtual host matches the filter."
/>
{#if rows.length > ROWS_MAX}
  <p class="muted">{count(rows.length - ROWS_MAX)} more are not shown. Use the filter to find one.</p>
{/if}

<style>
  .heading {
    justify-content: space-between;
  }

  @media (min-width: 1100px) {
    .leader {
      white-space: nowrap;
    }
  }

  .replicas {
    display: inline-flex;
    flex-wrap: wrap;
    gap: 0 16px;
    white-space: normal;
    overflow-wrap: anywhere;
  }
</style>
