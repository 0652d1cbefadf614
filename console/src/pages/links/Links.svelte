<!-- @component Shovels, federation links with their upstreams and sets, and MQTT bridges, in one list. -->
<script lang="ts">
  import { liveList, rights } from '../../api';
  import List from '../../components/List.svelte';
  import Name from '../../components/Name.svelte';
  import Page from '../../components/Page.svelte';
  import { count, rate } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import { KINDS, mayChange, objectOf, titleOf, type End, type Link } from './link';
  import LinkActions from './LinkActions.svelte';
  import LinkEnd from './LinkEnd.svelte';
  import LinkForm from './LinkForm.svelte';
  import LinkState from './LinkState.svelte';

  const vhost = $derived(currentVhost());
  const may = rights(() => (vhost === undefined ? vhost : { vhost }));
  const links = liveList('/api/links/{vhost}', () => ({ vhost: route.vhost }), { filter: 'search' });
  let form = $state.raw<{ vhost: string; kind: 'shovel' | 'upstream' }>();

  const textOf = (end: End): string => `${objectOf(end)} ${end.uri}`.trim();
</script>

{#snippet stateCell(link: Link)}<LinkState state={link.state} error={link.error} />{/snippet}
{#snippet source(link: Link)}
  {#if link.upstreams.length}<Name text={link.upstreams.join(', ')} />{:else}<LinkEnd {link} end={link.source} />{/if}
{/snippet}
{#snippet destination(link: Link)}<LinkEnd {link} end={link.destination} />{/snippet}
{#snippet buttons(link: Link)}
  {#if mayChange(link.vhost === vhost && may.policies)}<LinkActions {link} />{/if}
{/snippet}

<Page title="Links" about="Shovels, federation and MQTT bridges move messages between brokers or virtual hosts.">
  {#snippet actions()}
    {#if vhost !== undefined && mayChange(may.policies)}
      <button onclick={() => (form = { vhost, kind: 'upstream' })}>Add an upstream</button>
      <button class="primary" onclick={() => (form = { vhost, kind: 'shovel' })}>Add a shovel</button>
    {/if}
  {/snippet}
  <List
    label="links"
    list={links}
    key={({ vhost, id }) => `${vhost} ${id}`}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: titleOf, href: (l) => to.link(l.vhost, l.id) },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (l) => l.vhost, hidden: !showsVhosts() },
      { title: 'Type', sort: 'kind', value: (l) => KINDS[l.kind] },
      { title: 'Source', cell: source, value: (l) => l.upstreams.join(', ') || textOf(l.source) },
      { title: 'Destination', cell: destination, value: (l) => textOf(l.destination) },
      { title: 'State', cell: stateCell, sort: 'state', value: (l) => [l.state, l.error].filter(Boolean).join(': ') },
      { title: 'Rate', as: rate, sort: 'rate', value: (l) => l.rate },
      { title: 'Lag', as: count, sort: 'lag', value: (l) => l.lag, isUnknown: (l) => typeof l.lag !== 'number' },
      { title: '', cell: buttons },
    ]}
    empty="There are no links. A shovel moves all messages of a queue. A federation link starts when a policy selects an upstream. MQTT bridges are defined in the settings."
  />
</Page>
{#if form}<LinkForm {...form} onclose={() => (form = undefined)} />{/if}
