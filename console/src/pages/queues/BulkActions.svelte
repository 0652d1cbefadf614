<!-- @component The buttons that purge or delete the selected queues. -->
<script lang="ts">
  import { rights, type Schema } from '../../api';
  import type { Selection } from '../../components/selection.svelte';
  import type { Change } from './bulk';

  let { selection, onchoose }: { selection: Selection<Schema['Queue']>; onchoose: (change: Change) => void } = $props();

  const vhosts = $derived([...new Set(selection.rows.map(({ vhost }) => vhost))]);
  const vhost = $derived(vhosts.length === 1 ? vhosts[0] : undefined);
  const may = rights(() => (vhost === undefined ? vhost : { vhost }));
</script>

<!-- The dialog checks the permission on each queue. -->
{#if may.read || vhosts.length > 1}<button class="danger" onclick={() => onchoose('Purge')}>Purge</button>{/if}
{#if may.configure || vhosts.length > 1}<button class="danger" onclick={() => onchoose('Delete')}>Delete</button>{/if}
