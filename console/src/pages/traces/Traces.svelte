<script lang="ts">
  import { api, live, rights, type Schema } from '../../api';
  import Filter from '../../components/Filter.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { attempt } from '../../lib/feedback.svelte';
  import { count, exchangeName, time, visible } from '../../lib/format';
  import { href, route } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import StartTrace from './StartTrace.svelte';
  import { labelOf, outcomeOf, titleOf, toneOf, type Message } from './traces';

  type Trace = Schema['TraceState'] & { vhost: string };

  const LIMIT = 50;

  const records = live('/api/message-traces/{vhost}', () => ({
    vhost: route.vhost,
    search: route.get('q').trim() || undefined,
    limit: LIMIT,
  }));
  let isStarting = $state(false);

  const began = (message: Message): number => Date.parse(message.steps[0]?.at ?? '');

  const stop = ({ vhost, kind, name }: Trace): Promise<void> =>
    attempt(() => api.delete('/api/message-traces/{vhost}', { vhost, kind, name }), `Stopped tracing ${name}.`);
  /** Users who can read only some objects start a trace on the object's page. */
  const may = rights(() => {
    const vhost = currentVhost();
    return vhost === undefined ? undefined : { vhost, exchange: 'amq.default' };
  });
</script>

{#snippet stopButton(trace: Trace)}
  {#if trace.running}<button class="small" onclick={() => stop(trace)}>Stop</button>{/if}
{/snippet}

{#snippet outcome(message: Message)}
  {const step = $derived(outcomeOf(message))}
  {#if step}<span class={['badge', toneOf(step)]}>{labelOf(step)}</span>{/if}
  {#if message.waiting}<span class="badge muted">waiting</span>{/if}
{/snippet}

<Page title="Traces" about="What happened to a message, from its publish to its acknowledgement.">
  {#snippet actions()}{#if may.read}<button class="primary" onclick={() => (isStarting = true)}>
        Start a trace
      </button>{/if}{/snippet}
  <Loaded of={records}>
    {#snippet children({ vhosts })}
      {const traces = $derived(vhosts.flatMap(({ vhost, traces }) => traces.map((one) => ({ ...one, vhost }))))}
      {const messages = $derived(vhosts.flatMap(({ vhost, messages }) => messages.map((one) => ({ ...one, vhost }))))}
      <section class="card">
        <h2>Running and recent traces</h2>
        <Table
          label="traces"
          rows={traces}
          key={({ vhost, kind, name }) => `${vhost} ${kind} ${name}`}
          columns={[
            { title: 'Name', as: 'name', value: (t) => t.name },
            { title: 'Kind', value: (t) => t.kind },
            { title: 'Virtual host', as: 'name', value: (t) => t.vhost, hidden: !showsVhosts() },
            { title: 'State', value: (t) => `${t.running ? 'Runs until' : 'Ended at'} ${time(Date.parse(t.ends_at))}` },
            { title: 'Started by', as: 'name', value: (t) => t.user },
            { title: 'Traced', as: count, value: (t) => t.traced },
            { title: 'Skipped', as: count, value: (t) => t.skipped, tone: () => 'warn' },
            { title: '', cell: stopButton },
          ]}
          empty="Nothing is traced. Start a trace, here or on the page of an exchange or queue."
        />
      </section>
      {#each vhosts as { vhost, warnings } (vhost)}
        {#each warnings as warning, at (at)}
          <p class="notice warn">{showsVhosts() ? `Virtual host ${visible(vhost)}: ` : ''}{warning}</p>
        {/each}
      {/each}
      {#if vhosts.length}
        <section class="card">
          <div class="row">
            <h2>Traced messages</h2>
            <Filter label="Find a traced message" placeholder="ID, traceparent or header value" />
          </div>
          <Table
            label="traced messages"
            rows={messages.toSorted((a, b) => began(b) - began(a))}
            key={({ vhost, id }) => `${vhost} ${id}`}
            columns={[
              { title: 'Message', as: 'name', value: titleOf, href: (m) => href(['traces', m.vhost, m.id]) },
              { title: 'Last step', cell: outcome },
              { title: 'Time', value: (m) => time(began(m)) },
              { title: 'Virtual host', as: 'name', value: (m) => m.vhost, hidden: !showsVhosts() },
              { title: 'Exchange', as: 'name', value: (m) => exchangeName(m.exchange) },
              { title: 'Routing key or topic', as: 'name', value: (m) => m.topic ?? m.routing_key },
            ]}
            empty={route.get('q')
              ? 'No traced message has exactly this message ID, correlation ID, traceparent or header value.'
              : 'No message has been traced yet. A trace sees only messages that arrive while it runs.'}
          />
          {#if vhosts.some(({ next }) => next)}
            <p class="muted">Only the latest {LIMIT} of a virtual host are listed. Search to find an older one.</p>
          {/if}
        </section>
      {/if}
    {/snippet}
  </Loaded>
</Page>
{#if isStarting}<StartTrace onclose={() => (isStarting = false)} />{/if}
