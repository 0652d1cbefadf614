<!-- @component The action that starts a trace of an exchange or queue. -->
<script lang="ts">
  import { session } from '../../api';
  import StartTrace from './StartTrace.svelte';

  let { vhost, kind, name }: { vhost: string; kind: 'exchange' | 'queue'; name: string } = $props();

  let isOpen = $state(false);
</script>

{#if session.has('monitoring')}<button onclick={() => (isOpen = true)}>Trace</button>{/if}
{#if isOpen}<StartTrace of={{ vhost, kind, name }} onclose={() => (isOpen = false)} />{/if}
