<!-- @component Everything that routes messages to a queue. -->
<script lang="ts">
  import { rights } from '../../api';
  import { href } from '../../lib/route.svelte';
  import Bindings from './Bindings.svelte';
  import Sources from './Sources.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();

  const may = rights(() => ({ vhost, queue: name }));
</script>

<Bindings {vhost} {name} of="queue" mayChange={may.write} />
<Sources {vhost} id="queue:{name}" />
<div><a class="button" href={href(['map'], { vhost, focus: `queue:${name}` })}>Show on map</a></div>
