<script lang="ts">
  import ConsumerList from './ConsumerList.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();
</script>

<ConsumerList {vhost} queue={name} empty="This queue has no consumers. Its messages wait until a client subscribes." />
