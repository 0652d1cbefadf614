<!-- @component One link, upstream or set: its state, lag, rate over time, history and definition. -->
<script lang="ts">
  import { api, live, rights, session, type Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import Table from '../../components/Table.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { count, rate, time, visible } from '../../lib/format';
  import { range } from '../../lib/history';
  import { href, route, to } from '../../lib/route.svelte';
  import { lossOf } from '../admin/link';
  import { KINDS, mayChange, parameterOf, titleOf, type Link } from './link';
  import LinkActions from './LinkActions.svelte';
  import LinkCharts from './LinkCharts.svelte';
  import LinkEnd from './LinkEnd.svelte';
  import LinkForm from './LinkForm.svelte';
  import LinkState from './LinkState.svelte';

  let { vhost, id }: { vhost: string; id: string } = $props();

  const details = live('/api/links/{vhost}/{id}', () => ({ vhost, id, age: range().age, step: range().step }));
  const may = rights(() => ({ vhost }));
  const link = $derived(details.data);
  const isGroup = $derived(link?.kind === 'upstream' || link?.kind === 'upstream_set');
  let isEditing = $state(false);

  const local = (at: string): string => time(Date.parse(at));
  const upstreamHref = (name: string): string | undefined =>
    may.policies ? to.link(vhost, `federation-upstream:${name}`) : undefined;

  function remove(link: Schema['LinkDetails']): void {
    const parameter = parameterOf(link);
    if (!parameter) return;
    confirm({
      title: `Delete ${KINDS[link.kind]} ${link.name}?`,
      text: lossOf({ component: parameter.component, value: link.definition }),
      action: `Delete ${KINDS[link.kind]}`,
      run: async () => {
        await api.delete('/api/parameters/{component}/{vhost}/{name}', parameter);
        route.go(href(['links']));
        toast(`Deleted ${link.name}.`);
      },
    });
  }
</script>

{#snippet memberState(member: Link)}<LinkState state={member.state} error={member.error} />{/snippet}
{#snippet changeState(change: Schema['LinkChange'])}<LinkState state={change.state} />{/snippet}
{#snippet changeError({ error, count: times, last_at }: Schema['LinkChange'])}
  <div class="error">{visible(error ?? '')}</div>
  {#if times > 1}<div class="muted small">{count(times)} times, until {local(last_at)}</div>{/if}
{/snippet}

<Page title={link ? titleOf(link) : id.replace(/^.*?:/, '')} parent={{ title: 'Links', href: href(['links']) }}>
  {#snippet badges()}
    {#if link}<span class="badge muted">{KINDS[link.kind]}</span><LinkState state={link.state} />{/if}
  {/snippet}
  {#snippet actions()}
    {#if link && !details.error && mayChange(may.policies)}
      <LinkActions {link} />
      {#if link.definition}
        <button onclick={() => (isEditing = true)}>Edit</button>
        <button class="danger" onclick={() => remove(link)}>Delete</button>
      {/if}
    {/if}
  {/snippet}
  <Loaded of={details} what="link">
    {#snippet children(link)}
      {#if link.error}
        <p class="notice error {link.state === 'failed' ? 'lost' : 'warn'}">{visible(link.error)}</p>
      {:else if link.state === 'unused'}
        <p class="notice warn">
          It has no links. To use it, add a <a href={href(['policies'], { vhost })}>policy</a> with the key
          <code>{parameterOf(link)?.component}</code>.
        </p>
      {/if}
      <Figures
        figures={[
          {
            label: 'Lag',
            value: typeof link.lag === 'number' ? count(link.lag) : 'Unknown',
            note: typeof link.lag !== 'number' && 'the source does not report it now',
            tone: !!link.lag && link.state !== 'running' && 'warn',
          },
          { label: 'Rate', value: rate(link.rate) },
          { label: 'Forwarded', value: count(link.forwarded) },
          { label: 'Dropped', value: count(link.dropped), tone: link.dropped > 0 && 'lost' },
        ]}
      />
      <div><RangePicker /></div>
      <LinkCharts samples={link.samples} />
      <div class="columns">
        <section class="card">
          <h2>Details</h2>
          <Details
            items={[
              ['Virtual host', link.vhost],
              ...[link.upstream ?? link.upstreams]
                .flat()
                .map((name): [string, string, string | undefined] => ['Upstream', name, upstreamHref(name)]),
              ['In this state since', link.since && local(link.since)],
              ['Last error', link.last_error ?? 'None'],
              ['Last error at', link.last_error_at && local(link.last_error_at)],
              ['Creator', link.created_by],
            ]}
          >
            {#if !isGroup}
              <dt>Source</dt>
              <dd><LinkEnd {link} end={link.source} /></dd>
              <dt>Destination</dt>
              <dd><LinkEnd {link} end={link.destination} /></dd>
            {/if}
          </Details>
        </section>
        <section class="card">
          <h2>Definition</h2>
          {#if link.definition}
            <Details
              items={Object.entries(link.definition).map(([key, value]) => [
                link.kind === 'upstream_set' ? 'Member' : key,
                value,
              ])}
            />
          {:else if link.from_settings}
            <p class="muted">It is defined in the settings. To change it, edit them and restart the node.</p>
          {:else if link.kind === 'federation'}
            <p class="muted">
              Its upstream and the policy of the {link.destination.queue ? 'queue' : 'exchange'} define it.
            </p>
          {:else}
            <p class="muted">Only policymakers of the virtual host can read it.</p>
          {/if}
        </section>
      </div>
      {#if isGroup && link.links.length}
        <h2>Federation links</h2>
        <Table
          label="federation links"
          rows={link.links}
          key={(l) => l.id}
          columns={[
            { title: 'Name', as: 'name', value: titleOf, href: (l) => to.link(vhost, l.id) },
            { title: 'State', cell: memberState },
            { title: 'Rate', as: rate, value: (l) => l.rate },
            { title: 'Lag', as: count, value: (l) => l.lag, isUnknown: (l) => typeof l.lag !== 'number' },
          ]}
        />
      {/if}
      <h2>History</h2>
      <Table
        label="history"
        rows={link.history}
        key={({ at, name, state }) => `${at} ${name} ${state}`}
        columns={[
          { title: 'Time', value: (change) => local(change.at) },
          { title: 'Link', as: 'name', value: (change) => change.name, hidden: !isGroup },
          { title: 'State', cell: changeState },
          { title: 'Error', cell: changeError },
        ]}
        empty="Nothing has happened yet."
      />
      <p class="muted small">
        The history and the counts begin when the node starts or becomes the virtual host's leader.
      </p>
      {#if isEditing && link.definition && link.kind !== 'federation' && link.kind !== 'bridge'}
        <LinkForm
          {vhost}
          kind={link.kind}
          edited={{
            id,
            name: link.name,
            definition: link.definition,
            mayReadPasswords: session.has('administrator') || link.created_by === session.user?.name,
          }}
          onclose={() => (isEditing = false)}
        />
      {/if}
    {/snippet}
  </Loaded>
</Page>

<style>
  .error {
    overflow-wrap: anywhere;
  }
</style>
