<!-- @component Browses, searches and follows the messages of a stream. -->
<script lang="ts">
  import Filter from '../../components/Filter.svelte';
  import { route } from '../../lib/route.svelte';
  import StreamSearch from '../streams/StreamSearch.svelte';
  import StreamTail from '../streams/StreamTail.svelte';
  import MessageActions from './MessageActions.svelte';

  let { vhost, name, end }: { vhost: string; name: string; end: number } = $props();

  const FILTERS = { contains: 'Payload text', key: 'Routing key', header: 'Header=value', property: 'Property=value' };

  // As text, so that other changes of the address do not restart a search.
  const filter = $derived(JSON.stringify(Object.fromEntries(Object.keys(FILTERS).map((one) => [one, route.get(one)]))));
  const isFiltered = $derived(Object.keys(FILTERS).some((one) => route.get(one)));
  const options: object = $derived({ ...JSON.parse(filter), encoding: 'base64', truncate: 120 });
  const isFollowing = $derived(route.get('follow') !== '');
</script>

<div class="row">
  {#each Object.entries(FILTERS) as [parameter, label] (parameter)}<Filter {label} {parameter} />{/each}
  <label class="check">
    <input
      type="checkbox"
      checked={isFollowing}
      onchange={({ currentTarget }) => route.set({ follow: currentTarget.checked ? 1 : undefined })}
    />
    Live tail
  </label>
</div>
<MessageActions {vhost} {name} filter={JSON.parse(filter)} isStream />
{#if isFollowing}
  {#key filter}<StreamTail {vhost} {name} {end} {options} {isFiltered} />{/key}
{:else}
  <StreamSearch {vhost} {name} {end} {options} {isFiltered} />
{/if}
