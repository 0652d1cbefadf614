<script lang="ts">
  import { api, live } from '../../api';
  import Details from '../../components/Details.svelte';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import TrafficCharts from '../../components/TrafficCharts.svelte';
  import { attempt, confirm, nameToType, toast } from '../../lib/feedback.svelte';
  import { count, plural, rateOf } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { LINK_SOURCE_LOSS } from '../../lib/losses';
  import { href, route } from '../../lib/route.svelte';
  import LimitsCard from './LimitsCard.svelte';
  import Permissions from './Permissions.svelte';
  import VirtualHostForm from './VirtualHostForm.svelte';

  let { name }: { name: string } = $props();

  const vhost = live('/api/vhosts/{vhost}', () => ({ vhost: name, ...samples('lengths', 'msg_rates') }));
  let isEditing = $state(false);

  async function remove(): Promise<void> {
    const overview = () => api.get('/api/overview', { vhost: name });
    const { object_totals: objects, queue_totals: totals } = await overview();
    confirm({
      title: `Delete virtual host ${name}?`,
      text: `This destroys ${plural(objects.queues, 'queue')} with ${plural(totals.messages, 'message')}, and all of its exchanges, collections of documents, policies, permissions, MQTT sessions, and retained and delayed messages, including any that arrive during the deletion. Its links are deleted, which can delete their queues on other brokers. ${LINK_SOURCE_LOSS} It closes ${plural(objects.connections, 'connection')}. It cannot be undone.`,
      action: 'Delete virtual host',
      mustType: nameToType(name, Infinity),
      counted: {
        noun: 'message',
        shown: totals.messages ?? 0,
        current: async () => (await overview()).queue_totals.messages ?? 0,
      },
      run: async () => {
        await api.delete('/api/vhosts/{vhost}', { vhost: name });
        toast(`Deleted virtual host ${name}.`);
        route.go(href(['vhosts'], route.vhost === name ? { vhost: undefined } : {}));
      },
    });
  }
</script>

<Page title={name} parent={{ title: 'Virtual hosts', href: href(['vhosts']) }}>
  {#snippet badges()}
    {#if vhost.data?.protected_from_deletion}<span class="badge ok">Protected from deletion</span>{/if}
    {#if vhost.data?.tracing}<span class="badge warn">Tracing</span>{/if}
  {/snippet}
  {#snippet actions()}
    {#if vhost.data && !vhost.error}
      <button onclick={() => (isEditing = true)}>Edit settings</button>
      {#if !vhost.data.protected_from_deletion}
        <button class="danger" onclick={() => attempt(remove)}>Delete</button>
      {/if}
    {/if}
  {/snippet}
  <Loaded of={vhost} what="virtual host">
    {#snippet children(vhost)}
      {const stats = $derived(vhost.message_stats)}
      {const within = (page: string) => href([page], { vhost: name })}
      <Figures
        figures={[
          { label: 'Ready', value: count(vhost.messages_ready), href: within('queues') },
          { label: 'Unacked', value: count(vhost.messages_unacknowledged), href: within('channels') },
          { label: 'Publish', value: rateOf(stats, 'publish'), href: within('exchanges') },
          { label: 'Deliver', value: rateOf(stats, 'deliver_get'), href: within('consumers') },
        ]}
      />
      <div><RangePicker /></div>
      <TrafficCharts {stats} lengths={vhost} />
      <div class="columns">
        <section class="card">
          <h2>Details</h2>
          <Details
            items={[
              ['Description', vhost.description],
              ['Tags', vhost.tags.join(', ')],
              ['Default queue type', vhost.default_queue_type],
              ['Deletion protection', vhost.protected_from_deletion ? 'On' : 'Off'],
              ['Tracing', vhost.tracing ? 'On' : 'Off'],
            ]}
          />
        </section>
        <LimitsCard kind="vhost" owner={name} />
      </div>
      <Permissions of={{ vhost: name }} />
      <Permissions of={{ vhost: name }} isTopic />
    {/snippet}
  </Loaded>
</Page>
{#if isEditing && vhost.data}<VirtualHostForm existing={vhost.data} onclose={() => (isEditing = false)} />{/if}
