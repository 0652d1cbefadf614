<script lang="ts">
  import { liveList, rights, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { exchangeName, rate } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import AddExchange from './AddExchange.svelte';
  import ExchangeFeatures from './ExchangeFeatures.svelte';

  const list = liveList('/api/exchanges/{vhost}', () => ({ vhost: route.vhost }));
  const vhost = $derived(currentVhost());
  const may = rights(() => (vhost === undefined ? vhost : { vhost }));
  let isAdding = $state(false);
</script>

{#snippet features(exchange: Schema['Exchange'])}<ExchangeFeatures {exchange} />{/snippet}

<Page title="Exchanges">
  {#snippet actions()}
    {#if may.configure}<button class="primary" onclick={() => (isAdding = true)}>Add an exchange</button>{/if}
  {/snippet}
  <List
    label="exchanges"
    {list}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      {
        title: 'Name',
        as: 'name',
        sort: 'name',
        value: (e) => exchangeName(e.name),
        href: (e) => to.exchange(e.vhost, e.name),
      },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (e) => e.vhost, hidden: !showsVhosts() },
      { title: 'Type', sort: 'type', value: (e) => e.type },
      { title: 'Features', cell: features },
      {
        title: 'Rate in',
        as: rate,
        sort: 'message_stats.publish_in_details.rate',
        value: (e) => e.message_stats?.publish_in_details?.rate,
      },
      {
        title: 'Rate out',
        as: rate,
        sort: 'message_stats.publish_out_details.rate',
        value: (e) => e.message_stats?.publish_out_details?.rate,
      },
      {
        title: 'Unroutable (drop)',
        as: rate,
        sort: 'message_stats.drop_unroutable_details.rate',
        value: (e) => e.message_stats?.drop_unroutable_details?.rate,
        href: (e) => to.unroutable(e.vhost, e.name),
      },
    ]}
    empty="There are no exchanges in the virtual hosts that you can see."
  />
</Page>
{#if isAdding && vhost !== undefined}<AddExchange {vhost} onclose={() => (isAdding = false)} />{/if}
