<script lang="ts">
  import Page from '../../components/Page.svelte';
  import { href } from '../../lib/route.svelte';
  import DeadLetterGroups from './DeadLetterGroups.svelte';
  import Readable from './Readable.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();
</script>

<Readable of={{ vhost, queue: name }}>
  {#snippet heading(explanation)}
    <Page title={name} parent={{ title: 'Dead letters', href: href(['dead-letters']) }}>{@render explanation()}</Page>
  {/snippet}
  <DeadLetterGroups {vhost} {name} />
</Readable>
