<script lang="ts">
  import { live, session, type Schema } from '../../api';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import { count, visible } from '../../lib/format';
  import Findings from '../overview/Findings.svelte';
  import ClusterGroups from './ClusterGroups.svelte';
  import ClusterNodes from './ClusterNodes.svelte';
  import MoveLeader from './MoveLeader.svelte';
  import { rebalance } from './operations';

  const cluster = live('/api/cluster', () => ({}));
  const mayChange = $derived(session.has('administrator') && (cluster.data?.nodes?.length ?? 0) > 1);
  let moving = $state.raw<Schema['ClusterGroup']>();

  function figures(nodes: Schema['ClusterNode'][], vhosts: Schema['ClusterGroup'][]) {
    const part = (label: string, good: number, all: number, tone: string) => ({
      label,
      value: `${count(good)} of ${count(all)}`,
      tone: good < all && tone,
    });
    const running = nodes.filter((node) => node.running).length;
    return [
      part('Nodes running', running, nodes.length, 2 * running > nodes.length ? 'warn' : 'lost'),
      part('Virtual hosts available', vhosts.filter(({ leader }) => leader).length, vhosts.length, 'lost'),
      part('Fully replicated', vhosts.filter(({ state }) => state === 'healthy').length, vhosts.length, 'warn'),
    ];
  }
</script>

<Page title="Cluster">
  {#snippet badges()}
    {#if cluster.data?.node}<span class="muted">as seen from {visible(cluster.data.node)}</span>{/if}
  {/snippet}
  {#snippet actions()}
    {#if mayChange}<button onclick={() => cluster.data && rebalance(cluster.data)}>Rebalance</button>{/if}
  {/snippet}
  <Loaded of={cluster} what="cluster">
    {#snippet children({ node = '', nodes = [], catalog, vhosts = [], findings = [] })}
      {#if catalog}
        <Findings {findings} />
        <Figures figures={figures(nodes, vhosts)} />
        <ClusterNodes {nodes} own={node} />
        <ClusterGroups {catalog} {vhosts} onmove={mayChange ? (group) => (moving = group) : undefined} />
      {:else}
        <section class="card">
          <h2>This is a single node</h2>
          <p>
            It keeps one copy of every message. A cluster of three nodes confirms a message once two of them have it on
            disk, and keeps working when one fails. To form one without losing this node's data:
          </p>
          <p class="notice warn">
            <b><code>cluster init</code> cannot be undone:</b> a member cannot become a single node again. Take a backup first.
          </p>
          <p>1. Stop this node, make it the first member, and start it again.</p>
          <pre>menzil cluster init --data-dir DIR --cluster THIS_HOST:25672</pre>
          <p>2. Create a token for each new node.</p>
          <pre>menzil cluster token --data-dir DIR</pre>
          <p>3. Start each new node with its token and an empty directory.</p>
          <pre>menzil server --data-dir NEW_DIR --cluster NEW_HOST:25672 --join TOKEN</pre>
        </section>
      {/if}
    {/snippet}
  </Loaded>
</Page>
{#if moving && cluster.data}
  <MoveLeader cluster={cluster.data} group={moving} onclose={() => (moving = undefined)} />
{/if}
