<script lang="ts">
  import { live, rights, type Schema } from '../../api';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Name from '../../components/Name.svelte';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { count, exchangeName, rate, time, visible } from '../../lib/format';
  import { href, to } from '../../lib/route.svelte';
  import BindKey from './BindKey.svelte';
  import Capture from './Capture.svelte';
  import Samples from './Samples.svelte';

  type Key = Schema['UnroutableRoutingKey'];

  let { vhost, name: given }: { vhost: string; name: string } = $props();

  const name = $derived(given === 'amq.default' ? '' : given);
  const details = live('/api/exchanges/{vhost}/{name}/unroutable', () => ({ vhost, name }));
  const may = rights(() => ({ vhost, exchange: name }));
  const mayAny = rights(() => ({ vhost }));
  let unbound = $state.raw<Key>();
</script>

{#snippet cause({ routes_now, nearest, ends_at }: Key)}
  {#if routes_now}<span class="badge ok">✓ Routes now</span>
  {:else if nearest}
    <Name text={nearest.routing_key} /> → <Name text={nearest.destination} />
    <div class="muted"><bdi>{visible(nearest.differences.join('; '))}</bdi></div>
  {:else}<span class="muted">{routes_now === false ? 'None is similar' : 'Routed by headers; open a sample'}</span>{/if}
  {#if ends_at}<div>Ends at <Name text={ends_at} href={to.unroutable(vhost, ends_at)} />; capture it there.</div>{/if}
{/snippet}

{#snippet buttons(key: Key)}
  <a class="button" href={to.explain(vhost, name, key.routing_key)}>Explain</a>
  {#if name && may.read && mayAny.write && !key.routes_now}<button onclick={() => (unbound = key)}>Bind</button>{/if}
{/snippet}

<Page title={exchangeName(name)} parent={{ title: 'Unroutable', href: href(['unroutable']) }}>
  {#snippet actions()}<a class="button" href={to.exchange(vhost, name)}>Open exchange</a>{/snippet}
  <Loaded of={details} what="exchange">
    {#snippet children({ summary, keys, samples })}
      <Capture {summary} {may} />
      <Figures
        figures={[
          {
            label: 'Dropped',
            value: count(summary.dropped),
            note: rate(summary.dropped_rate),
            tone: summary.dropped > 0 && 'lost',
          },
          { label: 'Returned', value: count(summary.returned), note: rate(summary.returned_rate) },
          { label: 'Captured', value: count(summary.captured), note: rate(summary.captured_rate) },
          {
            label: 'First seen',
            value: summary.first_at ? time(summary.first_at).slice(11) : '–',
            note: !!summary.first_at && time(summary.first_at).slice(0, 10),
          },
        ]}
      />
      <section class="card">
        <h2>Most frequent routing keys</h2>
        <Table
          label="Unroutable routing keys"
          rows={keys}
          key={(key) => key.routing_key}
          columns={[
            { title: 'Routing key', as: 'name', value: (k) => k.routing_key || '(empty)' },
            { title: 'Nearest binding', cell: cause },
            { title: 'Dropped', as: count, value: (k) => k.dropped, tone: () => 'lost' },
            { title: 'Returned', as: count, value: (k) => k.returned },
            { title: 'Captured', as: count, value: (k) => k.captured },
            { title: 'Last seen', as: time, value: (k) => k.last_at },
            { title: '', cell: buttons },
          ]}
          empty="No message published to this exchange has been unroutable since the node started. MQTT publishes without a subscriber are not listed."
        />
      </section>
      {#if keys.length}
        <section class="card">
          <h2>Samples</h2>
          {#if samples}<Samples {vhost} exchange={name} {samples} />
          {:else}<p class="muted">Samples need read permission on the exchange.</p>{/if}
        </section>
      {/if}
    {/snippet}
  </Loaded>
</Page>
{#if unbound}
  <BindKey
    {vhost}
    source={unbound.ends_at ?? name}
    key={unbound.routing_key}
    nearest={unbound.nearest}
    onclose={() => (unbound = undefined)}
  />
{/if}
