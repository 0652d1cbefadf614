<!-- @component The members of a cluster. `own` is the one that serves the console. -->
<script lang="ts">
  import { session, type Schema } from '../../api';
  import Name from '../../components/Name.svelte';
  import Table from '../../components/Table.svelte';
  import { attempt } from '../../lib/feedback.svelte';
  import { bytes, count, duration, visible } from '../../lib/format';
  import { href } from '../../lib/route.svelte';
  import { usageTone } from '../admin/limits.svelte';
  import { drain, revive } from './operations';

  type Node = Schema['ClusterNode'];

  let { nodes, own }: { nodes: Node[]; own: string } = $props();

  // Smaller offsets are mostly the time that a message takes.
  const largeOffset = ({ clock_offset_ms: ms }: Node) => (Math.abs(ms ?? 0) < 100 ? undefined : ms);
  const offset = (ms: number): string => `${ms > 0 ? '+' : '−'}${duration(Math.abs(ms))}`;
</script>

{#snippet name(node: Node)}
  <span>
    <Name text={node.name} href={href(['node', node.name])} />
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

{#snippet memory({ usage }: Node)}
  <span>{bytes(usage?.mem_used)} <span class="muted small">of {bytes(usage?.mem_limit)}</span></span>
{/snippet}

{#snippet buttons({ name, running, being_drained }: Node)}
  {#if running && being_drained}
    <button aria-label="Revive {visible(name)}" onclick={() => revive(name)}>Revive</button>
  {:else if running}
    <button class="danger" aria-label="Drain {visible(name)}" onclick={() => attempt(() => drain(name))}>Drain</button>
  {/if}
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
    { title: 'Version', value: (node) => node.version, isUnknown: (node) => !node.version },
    {
      title: 'Memory',
      as: bytes,
      cell: memory,
      isUnknown: (node) => !node.usage,
      tone: ({ usage }) => usageTone(usage?.mem_used, usage?.mem_limit),
    },
    {
      title: 'Free disk',
      as: bytes,
      value: (node) => node.usage?.disk_free,
      isUnknown: (node) => !node.usage,
      tone: (node) => node.alarms.includes('disk') && 'lost',
    },
    { title: 'Leads', as: count, value: (node) => node.leaders },
    { title: 'Replicas', as: count, value: (node) => node.replicas },
    { title: 'Lag (entries)', as: count, value: (node) => node.lag_entries },
    { title: 'Clock offset', as: offset, value: largeOffset, hidden: !nodes.some(largeOffset) },
    { title: '', cell: buttons, hidden: !session.has('administrator') },
  ]}
/>
