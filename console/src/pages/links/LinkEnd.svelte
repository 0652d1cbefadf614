<!-- @component The source or destination of a link, with a link to the queue or exchange if it is the link's virtual host's. -->
<script lang="ts">
  import Name from '../../components/Name.svelte';
  import { to } from '../../lib/route.svelte';
  import { objectOf, placeOf, type End, type Summary } from './link';

  let { link, end }: { link: Summary; end: End } = $props();

  // A link declares its queues only when it connects.
  const address = $derived.by(() => {
    if (end.vhost !== link.vhost || link.state !== 'running') return undefined;
    if (typeof end.exchange === 'string') return to.exchange(link.vhost, end.exchange);
    return end.queue ? to.queue(link.vhost, end.queue) : undefined;
  });
</script>

{#if objectOf(end)}<div><Name text={objectOf(end)} href={address} /></div>{/if}
{#if placeOf(end, link)}<div class="muted"><Name text={placeOf(end, link)} /></div>
{:else if !objectOf(end) && end.vhost}<div class="muted">This virtual host</div>{/if}
