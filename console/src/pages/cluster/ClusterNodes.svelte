<!-- @component The members of a cluster. `own` is the one that serves the console. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Name from '../../components/Name.svelte';
  import Table from '../../components/Table.svelte';
  import { count, duration } from '../../lib/format';
  import { href } from '../../lib/route.svelte';

  type Node = Schema['ClusterNode'];

  let { nodes, own }: { nodes: Node[]; own: string } = $props();

  const offset = (ms: number): string => `${ms > 0 ? '+' : '−'}${duration(Math.abs(ms))}`;
</script>

{#snippet name(node: Node)}
  <span>
    <Name text={node.name} href={node.name === own ? href(['node']) : undefined} />
    {#if node.name === own}<span class="muted small">(this node)</span>{/if}
  </span>
{/snippet}

{#snippet state(node: Node)}
  <span>
    <span class="badge {node.running ? 'ok' : 'lost'}">{node.running ? 'Running' : 'Down'}</span>
    {#if node.being_drained}<span class="badge warn">Drained</span>{/if}
    {#if node.state === 'leaving'}<span class="badge warn">Leaving</span>{/if}
    {#each node.alarms as alarm (alarm)}
      <span class="badge lost">{alarm === 'memory' ? 'Memory' : 'Disk'} alarm</span>
    {/each}
  </span>
{/snippet}

<h2>Nodes</h2>
<Table
  label="nodes"
  rows={nodes}
  key={(node) => node.name}
  columns={[
    { title: 'Name', cell: name },
    { title: 'State', cell: state },
    { title: 'Address', value: (node) => node.address },
    { title: 'Version', value: (node) => node.version },
    { title: 'Leads', as: count, value: (node) => node.leaders },
    { title: 'Replicas', as: count, value: (node) => node.replicas },
    { title: 'Lag (entries)', as: count, value: (node) => node.lag_entries },
    {
      title: 'Clock offset',
      as: offset,
      // Smaller offsets are mostly the time that a message takes.
      value: ({ clock_offset_ms: ms }) => (Math.abs(ms ?? 0) < 100 ? undefined : ms),
    },
  ]}
/>
