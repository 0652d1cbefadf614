<!-- @component The bindings from an exchange (`source`), or to an exchange or queue, with buttons to change them. -->
<script lang="ts">
  import { api, liveList, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { exchangeName, value, visible } from '../../lib/format';
  import { AUTO_DELETE_EXCHANGE_LOSS } from '../../lib/losses';
  import { to } from '../../lib/route.svelte';
  import AddBinding from './AddBinding.svelte';

  type Binding = Schema['Binding'];

  interface Props {
    vhost: string;
    name: string;
    of: 'source' | 'exchange' | 'queue';
    /** Whether the user has the permission that this end of a binding needs. */
    mayChange: boolean;
  }

  let { vhost, name, of, mayChange }: Props = $props();

  // prettier-ignore
  const KINDS = {
    source: { path: '/api/exchanges/{vhost}/{name}/bindings/source', title: 'Bindings from this exchange', label: 'bindings', empty: 'This exchange has no bindings, so it routes to no queue.' },
    exchange: { path: '/api/exchanges/{vhost}/{name}/bindings/destination', title: 'Bindings to this exchange', label: 'incoming bindings', empty: 'No other exchange is bound to this one.' },
    queue: { path: '/api/queues/{vhost}/{name}/bindings', title: 'Bindings to this queue', label: 'bindings', empty: 'This queue has no bindings.' },
  } as const;

  // svelte-ignore state_referenced_locally
  const [kind, prefix] = [KINDS[of], of === 'exchange' ? 'in-' : ''];
  const list = liveList(kind.path, () => ({ vhost, name }), { prefix, filter: 'search', pageSize: 25 });
  let isAdding = $state(false);

  const argumentsOf = (binding: Binding): string =>
    Object.entries(binding.arguments)
      .map(([name, given]) => `${name}: ${value(given)}`)
      .join(', ');

  function unbind({ source, destination, destination_type, routing_key, properties_key }: Binding): void {
    const ends = { vhost, source, kind: destination_type.charAt(0), destination, properties_key };
    confirm({
      title: 'Remove this binding?',
      text: `This removes 1 binding: exchange "${source}" will stop routing "${routing_key}" to ${destination_type} "${destination}". Messages that match no other binding become unroutable, and are dropped unless the exchange has an alternate exchange. ${AUTO_DELETE_EXCHANGE_LOSS}`,
      action: 'Unbind',
      run: async () => {
        await api.delete('/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}', ends);
        toast('Removed the binding.');
      },
    });
  }
</script>

{#snippet remove(binding: Binding)}
  {#if binding.source}
    {const other = $derived(of === 'source' ? binding.destination : binding.source)}
    <button
      class="danger"
      aria-label={visible(`Unbind ${other} ${binding.routing_key}`)}
      onclick={() => unbind(binding)}
    >
      Unbind
    </button>
  {/if}
{/snippet}

<section class="stack" aria-label={kind.title}>
  <div class="row">
    <h2>{kind.title}</h2>
    {#if mayChange}<button class="small end" onclick={() => (isAdding = true)}>Add a binding</button>{/if}
  </div>
  {#if of === 'exchange' && list.data?.total_count === 0}
    <p class="muted">{kind.empty}</p>
  {:else}
    <List
      label={kind.label}
      {list}
      key={(b) => JSON.stringify([b.source, b.destination_type, b.destination, b.properties_key])}
      columns={[
        {
          title: 'From',
          as: 'name',
          sort: 'source',
          value: (b) => exchangeName(b.source),
          href: (b) => to.exchange(vhost, b.source),
          hidden: of === 'source',
        },
        {
          title: 'To',
          as: 'name',
          sort: 'destination',
          value: (b) => b.destination,
          href: (b) => (b.destination_type === 'queue' ? to.queue : to.exchange)(vhost, b.destination),
          hidden: of !== 'source',
        },
        { title: 'Type', sort: 'destination_type', value: (b) => b.destination_type, hidden: of !== 'source' },
        { title: 'Routing key', as: 'name', sort: 'routing_key', value: (b) => b.routing_key },
        { title: 'Arguments', as: 'name', value: argumentsOf },
        { title: '', cell: remove, hidden: !mayChange },
      ]}
      empty={kind.empty}
    />
  {/if}
</section>
{#if isAdding}
  <AddBinding
    {vhost}
    start={of === 'source' ? { source: name } : { destination: name, destination_type: of }}
    onclose={() => (isAdding = false)}
  />
{/if}

<style>
  section {
    gap: 8px;
  }
</style>
