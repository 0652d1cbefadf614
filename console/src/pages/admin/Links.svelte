<!-- @component Shovels, federation links and their upstreams, and MQTT bridges. -->
<script lang="ts">
  import { api, liveList, rights, session, type Schema } from '../../api';
  import type { Column } from '../../components/column';
  import List from '../../components/List.svelte';
  import Name from '../../components/Name.svelte';
  import Page from '../../components/Page.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { count, plural, rate, visible } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import { endOf, membersOf, problemOf, stateOf, TONES, UPSTREAM_LOSS, urisOf, type Link } from './link';
  import LinkForm from './LinkForm.svelte';
  import RowActions from './RowActions.svelte';

  type Shovel = Schema['Shovel'];
  type Federation = Schema['FederationLink'];

  const vhost = $derived(currentVhost());
  const may = rights(() => (vhost === undefined ? vhost : { vhost }));
  // A monitoring user also sees virtual hosts in which it has no permissions.
  const mayChange = (where: string): boolean =>
    session.has('administrator') ||
    (session.has('policymaker') && (!session.has('monitoring') || (where === vhost && may.policies)));
  const showsUpstreams = $derived(route.vhost === undefined ? session.has('policymaker') : mayChange(route.vhost));

  const options = { filter: 'search', pageSize: 20 } as const;
  const scope = () => ({ vhost: route.vhost });
  const shovels = liveList('/api/shovels/{vhost}', scope, options);
  const federation = liveList('/api/federation-links/{vhost}', scope, { ...options, prefix: 'federation-' });
  const parameters = (component: string, prefix: string) =>
    liveList('/api/parameters/{component}/{vhost}', () => (showsUpstreams ? { component, ...scope() } : undefined), {
      ...options,
      prefix,
    });
  const upstreams = parameters('federation-upstream', 'upstream-');
  const sets = parameters('federation-upstream-set', 'set-');
  const bridges = liveList('/api/mqtt/bridges', () => ({}), { ...options, prefix: 'bridge-' });
  let form = $state.raw<{ vhost: string; isShovel: boolean }>();

  const vhostColumn: Column<{ vhost: string }> = $derived({
    title: 'Virtual host',
    as: 'name',
    sort: 'vhost',
    value: (row) => row.vhost,
    hidden: !showsVhosts(),
  });
  const status: Column<Link>[] = [
    { title: 'State', cell: stateCell, value: (l) => [stateOf(l), problemOf(l)].filter(Boolean).join(': ') },
    { title: 'Rate', as: rate, sort: 'rate', value: (l) => l.rate },
    { title: 'Lag', as: count, sort: 'lag', value: (l) => l.lag, isUnknown: (l) => typeof l.lag !== 'number' },
  ];
  const upstreamStatus: Column<Schema['Parameter']>[] = [
    { title: 'State', value: (u) => (u.paused ? 'paused' : 'enabled'), tone: (u) => !!u.paused && 'warn' },
    { title: '', cell: upstreamButtons },
  ];
  const localName = (link: Federation): string => link.exchange ?? link.queue ?? '';
  const upstreamEnd = (link: Federation): string[] => [link.upstream_exchange ?? link.upstream_queue ?? '', link.uri];

  function restartShovel({ vhost, name }: Shovel): Promise<unknown> {
    return api.delete('/api/shovels/vhost/{vhost}/{name}/restart', { vhost, name });
  }

  function restartFederation({ vhost, id, node }: Federation): Promise<unknown> {
    return api.delete('/api/federation-links/vhost/{vhost}/{id}/{node}/restart', { vhost, id, node });
  }

  function remove(key: Record<'component' | 'vhost' | 'name', string>, text: string): void {
    const kind = key.component.replace('federation-', '').replace('-', ' ');
    confirm({
      title: `Delete ${kind} ${key.name}?`,
      text,
      action: `Delete ${kind}`,
      run: () =>
        api.delete('/api/parameters/{component}/{vhost}/{name}', key).then(() => toast(`Deleted ${key.name}.`)),
    });
  }

  function shovelLoss({ src_exchange, lag }: Shovel): string {
    if (src_exchange === undefined) return 'Messages that it has not moved stay at the source.';
    return `Its queue at the source is deleted too, with ${typeof lag === 'number' ? plural(lag, 'message') : 'its messages'}.`;
  }
</script>

{#snippet stateCell(link: Link)}
  <span class={['badge', TONES[stateOf(link)]]}>{stateOf(link)}</span>
  {#if problemOf(link)}<div class="problem small">{visible(problemOf(link))}</div>{/if}
{/snippet}

{#snippet end([name = '', uri = '']: string[])}
  <div><Name text={name} /></div>
  <div class="muted"><Name text={uri} /></div>
{/snippet}
{#snippet source(shovel: Shovel)}{@render end(endOf(shovel, 'src'))}{/snippet}
{#snippet destination(shovel: Shovel)}{@render end(endOf(shovel, 'dest'))}{/snippet}
{#snippet upstream(link: Federation)}{@render end(upstreamEnd(link))}{/snippet}

{#snippet restartButton(name: string, restart: () => Promise<unknown>)}
  <button aria-label="Restart {visible(name)}" onclick={() => attempt(restart, `Restarted ${name}.`)}>Restart</button>
{/snippet}

{#snippet parameterButtons(component: string, row: Omit<Schema['Parameter'], 'component' | 'value'>, loss?: string)}
  {const key = $derived({ component, vhost: row.vhost, name: row.name })}
  {const verb = $derived(row.paused ? 'Resume' : 'Pause')}
  <button
    aria-label="{verb} {visible(row.name)}"
    onclick={() =>
      attempt(
        () => api.put(`/api/parameters/{component}/{vhost}/{name}/${row.paused ? 'resume' : 'pause'}`, key),
        `${verb}d ${row.name}.`,
      )}
  >
    {verb}
  </button>
  {#if loss}<RowActions name={row.name} ondelete={() => remove(key, loss)} />{/if}
{/snippet}

{#snippet shovelButtons(shovel: Shovel)}
  {#if mayChange(shovel.vhost)}
    {#if !shovel.paused}{@render restartButton(shovel.name, () => restartShovel(shovel))}{/if}
    {@render parameterButtons('shovel', shovel, shovel.type === 'static' ? undefined : shovelLoss(shovel))}
  {/if}
{/snippet}

{#snippet federationButtons(link: Federation)}
  {#if mayChange(link.vhost) && !link.paused}
    {@render restartButton(`${localName(link)} from ${link.upstream}`, () => restartFederation(link))}
  {/if}
{/snippet}

{#snippet bridgeButtons(bridge: Schema['MqttBridge'])}
  {#if mayChange(bridge.vhost)}{@render parameterButtons('mqtt-bridge', bridge)}{/if}
{/snippet}

{#snippet upstreamButtons(row: Schema['Parameter'])}
  {@render parameterButtons(row.component, row, UPSTREAM_LOSS)}
{/snippet}

<Page title="Links" about="Shovels, federation and MQTT bridges move messages between brokers or virtual hosts.">
  {#snippet actions()}
    {#if vhost !== undefined && mayChange(vhost)}
      <button onclick={() => (form = { vhost, isShovel: false })}>Add an upstream</button>
      <button class="primary" onclick={() => (form = { vhost, isShovel: true })}>Add a shovel</button>
    {/if}
  {/snippet}
  <h2>Shovels</h2>
  <List
    label="shovels"
    list={shovels}
    key={({ vhost, type, name }) => `${vhost} ${type} ${name}`}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: (s) => s.name },
      vhostColumn,
      { title: 'Source', cell: source, value: (s) => endOf(s, 'src').join(' ') },
      { title: 'Destination', cell: destination, value: (s) => endOf(s, 'dest').join(' ') },
      ...status,
      { title: '', cell: shovelButtons },
    ]}
    empty="There are no shovels. A shovel moves all messages of a queue to another queue or broker."
  />
  <h2>Federation links</h2>
  <List
    label="federation links"
    list={federation}
    key={({ vhost, id }) => `${vhost} ${id}`}
    columns={[
      { title: 'Upstream', as: 'name', sort: 'upstream', value: (l) => l.upstream },
      vhostColumn,
      { title: 'Type', sort: 'type', value: (l) => l.type },
      { title: 'Source', cell: upstream, value: (l) => upstreamEnd(l).join(' ') },
      {
        title: 'Destination',
        as: 'name',
        value: localName,
        href: (l) => (l.type === 'queue' ? to.queue : to.exchange)(l.vhost, localName(l)),
      },
      ...status,
      { title: '', cell: federationButtons },
    ]}
    empty="There are no federation links. A link starts when a policy selects an upstream for an exchange or queue."
  />
  {#if showsUpstreams}
    <h2>Federation upstreams</h2>
    <List
      label="upstreams"
      list={upstreams}
      key={({ vhost, name }) => `${vhost} ${name}`}
      columns={[
        { title: 'Name', as: 'name', sort: 'name', value: (u) => u.name },
        vhostColumn,
        { title: 'URI', as: 'name', value: urisOf },
        ...upstreamStatus,
      ]}
      empty="There are no upstreams. An upstream is a broker from which federated exchanges and queues receive messages."
    />
    <h2>Upstream sets</h2>
    <List
      label="upstream sets"
      list={sets}
      key={({ vhost, name }) => `${vhost} ${name}`}
      columns={[
        { title: 'Name', as: 'name', sort: 'name', value: (s) => s.name },
        vhostColumn,
        { title: 'Upstreams', as: 'name', value: membersOf },
        ...upstreamStatus,
      ]}
      empty="There are no upstream sets. A set lets a policy select several upstreams."
    />
  {/if}
  <h2>MQTT bridges</h2>
  <List
    label="bridges"
    list={bridges}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: (b) => b.name },
      { ...vhostColumn, hidden: false },
      { title: 'Broker', as: 'name', value: (b) => b.uri },
      ...status,
      { title: '', cell: bridgeButtons },
    ]}
    empty="There are no bridges. They are defined in the settings."
  />
</Page>
{#if form}<LinkForm {...form} onclose={() => (form = undefined)} />{/if}

<style>
  .problem {
    max-width: 44ch;
    overflow-wrap: anywhere;
  }
</style>
