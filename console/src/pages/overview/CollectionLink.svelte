<!-- @component A link to a collection, for users who may read it. -->
<script lang="ts">
  import { api } from '../../api';
  import { to } from '../../lib/route.svelte';
  import { requested } from '../admin/request.svelte';

  const { vhost, name }: { vhost: string; name: string } = $props();

  // A page can have more of these links than it may watch routes.
  const may = requested(
    () => ({ vhost, queue: name }),
    (object) => api.get('/api/rights/{vhost}', object),
  );
</script>

{#if may.data?.read}<a class="button small" href={to.collection(vhost, name)}>Open collection</a>{/if}
