<!-- @component A link to a collection, for users who may read it. -->
<script lang="ts">
  import { rights } from '../../api';
  import { to } from '../../lib/route.svelte';

  const { vhost, name }: { vhost: string; name: string } = $props();

  const may = rights(() => ({ vhost, queue: name }));
</script>

{#if may.read}<a class="button small" href={to.collection(vhost, name)}>Open collection</a>{/if}
