<script lang="ts">
  import { api, live, rights, type Page as Listed } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { count, exchangeName, plural, rateOf } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { AUTO_DELETE_EXCHANGE_LOSS } from '../../lib/losses';
  import { href, route, to } from '../../lib/route.svelte';
  import PublishForm from '../messages/PublishForm.svelte';
  import TraceButton from '../traces/TraceButton.svelte';
  import Bindings from './Bindings.svelte';
  import ExchangeFeatures from './ExchangeFeatures.svelte';
  import ExchangeOverview from './ExchangeOverview.svelte';
  import KeyTester from './KeyTester.svelte';
  import Sources from './Sources.svelte';

  let { vhost, name: given }: { vhost: string; name: string } = $props();

  const name = $derived(given === 'amq.default' ? '' : given);
  const exchange = live('/api/exchanges/{vhost}/{name}', () => ({ vhost, name, ...samples('msg_rates') }));
  const may = rights(() => ({ vhost, exchange: name }));
  const isBuiltIn = $derived(name === '' || name.startsWith('amq.'));
  let isPublishing = $state(false);

  async function remove(): Promise<void> {
    const first = { vhost, name, page: 1, page_size: 1 };
    const [from, into] = (await Promise.all([
      api.get('/api/exchanges/{vhost}/{name}/bindings/source', first),
      api.get('/api/exchanges/{vhost}/{name}/bindings/destination', first),
    ])) as [Listed<unknown>, Listed<unknown>];
    confirm({
      title: `Delete ${name}?`,
      text: `This destroys the exchange, its ${plural(from.total_count + into.total_count, 'binding')} and all delayed and retained messages in it. ${AUTO_DELETE_EXCHANGE_LOSS} If it is federated, its upstream queues are deleted with their messages. Other queues keep their messages, but dead letters and unroutable messages that are sent to it from then on are dropped. A client that publishes to it will have its channel closed. It cannot be undone.`,
      action: 'Delete exchange',
      run: async () => {
        await api.delete('/api/exchanges/{vhost}/{name}', { vhost, name });
        toast(`Deleted ${name}.`);
        route.go(href(['exchanges']));
      },
    });
  }
</script>

<Page title={exchangeName(name)} parent={{ title: 'Exchanges', href: href(['exchanges']) }}>
  {#snippet badges()}
    {#if exchange.data}<span class="badge muted">{exchange.data.type}</span><ExchangeFeatures
        exchange={exchange.data}
      />{/if}
  {/snippet}
  {#snippet actions()}
    {#if exchange.data && !exchange.error}
      <a class="button" href={href(['map'], { vhost, focus: `exchange:${name}` })}>Show on map</a>
      {#if may.read}<TraceButton {vhost} kind="exchange" name={given} />{/if}
      {#if may.write && !exchange.data.internal}<button onclick={() => (isPublishing = true)}>
          Publish message
        </button>{/if}
      {#if may.configure && !isBuiltIn}<button class="danger" onclick={() => attempt(remove)}>Delete</button>{/if}
    {/if}
  {/snippet}
  <Loaded of={exchange} what="exchange">
    {#snippet children(exchange)}
      {const stats = $derived(exchange.message_stats)}
      {const dropping = $derived(stats?.drop_unroutable_details?.rate)}
      <Figures
        figures={[
          {
            label: 'Publish (in)',
            value: rateOf(stats, 'publish_in'),
            note: `${count(stats?.publish_in)} in total`,
          },
          {
            label: 'Publish (out)',
            value: rateOf(stats, 'publish_out'),
            note: `${count(stats?.publish_out)} in total`,
          },
          {
            label: 'Unroutable (drop)',
            value: rateOf(stats, 'drop_unroutable'),
            note: `${count(stats?.drop_unroutable)} in total`,
            tone: !!dropping && 'lost',
            href: to.unroutable(vhost, name),
          },
          {
            label: 'Unroutable (return)',
            value: rateOf(stats, 'return_unroutable'),
            note: `${count(stats?.return_unroutable)} in total`,
          },
        ]}
      />
      <Tabs
        tabs={[
          { id: 'bindings', title: 'Bindings' },
          { id: 'overview', title: 'Rates and settings' },
        ]}
      >
        {#snippet children(tab)}
          {#if tab === 'overview'}<ExchangeOverview {exchange} />
          {:else}
            {#if !exchange.internal}<KeyTester {exchange} />{/if}
            {#if name === ''}
              <p class="notice">
                The default exchange is bound to every queue, with the queue's name as the routing key. These bindings
                cannot be changed.
              </p>
            {:else}
              <Bindings {vhost} {name} of="source" mayChange={may.read} />
              <Bindings {vhost} {name} of="exchange" mayChange={may.write} />
              <Sources {vhost} id="exchange:{name}" />
            {/if}
          {/if}
        {/snippet}
      </Tabs>
    {/snippet}
  </Loaded>
</Page>
{#if isPublishing}
  <Dialog title="Publish a message to {exchangeName(name)}" onclose={() => (isPublishing = false)}>
    <PublishForm {vhost} exchange={name} routingKey={route.get('key')} />
  </Dialog>
{/if}
