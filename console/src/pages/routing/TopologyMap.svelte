<script lang="ts">
  import { MediaQuery } from 'svelte/reactivity';
  import { live } from '../../api';
  import Loaded from '../../components/Loaded.svelte';
  import Name from '../../components/Name.svelte';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { count, exchangeName, plural, rate, visible } from '../../lib/format';
  import { href, route } from '../../lib/route.svelte';
  import { currentVhost } from '../../lib/vhosts.svelte';
  import LinkState from '../links/LinkState.svelte';
  import MapGraph from './MapGraph.svelte';
  import { edgeLabel, farEnds, nodeHref, nodeName, nodeType, type Node } from './topology';

  const vhost = $derived(currentVhost() ?? '/');
  const focus = $derived(route.get('focus'));
  const map = live('/api/topology/{vhost}', () => ({ vhost, focus }));
  const isNarrow = new MediaQuery('max-width: 760px');
  const isList = $derived(route.get('view') ? route.get('view') === 'list' : isNarrow.current);
</script>

{#snippet named(node: Node)}
  <Name text={nodeName(node)} href={nodeHref(vhost, node)} />
  {#if node.link}
    <LinkState state={node.link.state} />
    <div class="small muted"><Name text={farEnds(vhost, node)} /></div>
  {/if}
  {#each map.data?.edges.filter(({ source }) => source === node.id) ?? [] as edge, at (at)}
    {const next = $derived(map.data?.nodes.find(({ id }) => id === edge.destination))}
    {#if next}
      <div class="small">→ <Name text={nodeName(next)} /> <bdi class="muted">{visible(edgeLabel(edge))}</bdi></div>
    {/if}
  {/each}
{/snippet}

{#snippet focusOn(node: Node)}
  <a class="button" href={route.with({ focus: node.id })} aria-label="Focus on {visible(nodeName(node))}">Focus</a>
{/snippet}

<Page
  title="Map"
  about={`How messages flow through the exchanges, queues, collections and links of virtual host "${visible(vhost)}".`}
>
  {#snippet actions()}
    <button onclick={() => route.set({ view: isList ? 'graph' : 'list' })}>Show as {isList ? 'graph' : 'list'}</button>
  {/snippet}
  {#if focus}
    {const name = $derived(map.data?.nodes.find(({ id }) => id === focus)?.name ?? focus.slice(focus.indexOf(':') + 1))}
    <div class="row">
      <span>Focused on {focus.startsWith('group:') ? 'the queues like' : ''} <Name text={exchangeName(name)} /></span>
      <a class="button small" href={route.with({ focus: undefined })}>Show everything</a>
    </div>
  {/if}
  <Loaded of={map} what={focus ? 'object' : 'virtual host'}>
    {#snippet children({ nodes, edges, omitted_exchanges, omitted_queues, omitted_others })}
      {#if omitted_exchanges + omitted_queues + omitted_others}
        <p class="muted">
          Not shown: {plural(omitted_exchanges, 'exchange')} and {plural(omitted_queues, 'queue')}{omitted_others
            ? `, and ${plural(omitted_others, 'collection or link', 'collections or links')}`
            : ''}. To see one, choose "Show on map" on the page of the <a href={href(['exchanges'])}>exchange</a> or in
          the bindings of the
          <a href={href(['queues'])}>queue</a>.
        </p>
      {/if}
      {#if isList || !nodes.length}
        <Table
          label="Exchanges and queues"
          rows={nodes}
          key={({ id }) => id}
          columns={[
            { title: 'Name and destinations', cell: named },
            {
              title: 'Type',
              value: nodeType,
            },
            {
              title: 'Messages',
              as: count,
              value: (n) => n.messages,
              isUnknown: (n) => !!n.link && n.link.lag === null,
            },
            { title: 'Consumers', as: count, value: (n) => n.consumers },
            { title: 'In', as: rate, value: (n) => n.rate_in },
            { title: 'Out', as: rate, value: (n) => n.rate_out },
            { title: 'Unroutable', as: rate, value: (n) => n.rate_unroutable, tone: () => 'lost' },

            { title: '', cell: focusOn },
          ]}
          empty="There is nothing to draw yet. Exchanges and queues appear here when clients declare them."
        />
      {:else}
        <MapGraph {vhost} {nodes} {edges} />
      {/if}
    {/snippet}
  </Loaded>
</Page>
