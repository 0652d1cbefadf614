<!-- @component The dead-letter and alternate routes that lead to a node of the map, directly or through its bindings. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import { stream } from '../../api/stream.svelte';

  import Table from '../../components/Table.svelte';
  import { nodeHref, nodeName } from '../routing/topology';

  let { vhost, id }: { vhost: string; id: string } = $props();

  let map = $state.raw<Schema['TopologyMap']>();

  // Not live, because the server reads the whole topology for it.
  $effect(() => {
    void stream.changes;
    api.get('/api/topology/{vhost}', { vhost, focus: id }).then(
      (result) => (map = result),
      () => (map = undefined),
    );
  });

  const rows = $derived.by(() => {
    const { nodes = [], edges = [] } = map ?? {};
    const nodeOf = (wanted: string) => nodes.find((node) => node.id === wanted);
    const bound = edges.filter((edge) => edge.destination === id && edge.kind === 'binding');
    const entries = [id, ...bound.map((edge) => edge.source)];
    return edges.flatMap(({ source, destination, kind }) => {
      const [from, via] = [nodeOf(source), nodeOf(destination)];
      const isOther = (kind === 'dead_letter' || kind === 'alternate') && entries.includes(destination);
      return isOther && from && via ? [{ from, kind, via: destination === id ? undefined : via }] : [];
    });
  });
</script>

{#if rows.length}
  <section class="card">
    <h2>Other sources</h2>
    <Table
      label="Other sources"
      {rows}
      key={({ from, via }) => `${from.id} ${via?.id}`}
      columns={[
        { title: 'From', as: 'name', value: ({ from }) => nodeName(from), href: ({ from }) => nodeHref(vhost, from) },
        { title: 'Messages', value: ({ kind }) => (kind === 'alternate' ? 'Unroutable messages' : 'Dead letters') },
        {
          title: 'Through exchange',
          as: 'name',
          value: ({ via }) => via && nodeName(via),
          href: ({ via }) => via && nodeHref(vhost, via),
        },
      ]}
    />
  </section>
{/if}
