<script lang="ts">
  import { rights } from '../../api';
  import Page from '../../components/Page.svelte';
  import { visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import MqttPublish from './MqttPublish.svelte';
  import { isFilter } from './retained';
  import TopicExplorer from './TopicExplorer.svelte';

  const vhost = $derived(currentVhost());
  const filter = $derived(route.get('q') || '#');
  const selected = $derived(route.get('topic'));
  let typed = $derived(filter);
  const may = rights(() => (vhost === undefined ? undefined : { vhost, exchange: 'amq.topic' }));
  /** A listener or a topic rule can allow more than the permissions on the default exchange. */
  let isForced = $state(false);

  function subscribe(event: SubmitEvent): void {
    event.preventDefault();
    route.set({ q: typed === '#' ? undefined : typed });
  }
</script>

<Page
  title="MQTT topics"
  about="The latest value of each topic{showsVhosts()
    ? ` in virtual host ${visible(vhost ?? '')}`
    : ''}. While it is open, this page is an MQTT client with your permissions."
>
  {#if may.read || may.write || isForced}
    <form class="row" onsubmit={subscribe}>
      <label for="topic-filter">Topic filter</label>
      <input id="topic-filter" class="mono" spellcheck="false" placeholder="sensors/+/temperature" bind:value={typed} />
      <button>Subscribe</button>
    </form>
    {#if !isFilter(filter)}
      <p class="notice warn" role="alert">
        This is not a topic filter: <code>+</code> must be a whole level, and <code>#</code> the whole last level.
      </p>
    {:else if vhost !== undefined}
      {#key JSON.stringify([vhost, filter])}
        <TopicExplorer {vhost} {filter}><MqttPublish {vhost} {selected} /></TopicExplorer>
      {/key}
    {/if}
  {:else}
    <p class="notice">MQTT clients usually need read or write permission on <code>amq.topic</code>.</p>
    <label class="check"><input type="checkbox" bind:checked={isForced} /> Try without these permissions</label>
  {/if}
</Page>

<style>
  label {
    font-weight: 500;
  }

  input {
    flex: 1 1 120px;
    max-width: 420px;
  }
</style>
