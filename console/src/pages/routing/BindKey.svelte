<!-- @component Binds an unroutable key: to everything that its corrected form reaches, or to one destination. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import AddBinding from '../exchanges/AddBinding.svelte';
  import CopyBindings from './CopyBindings.svelte';

  interface Props {
    vhost: string;
    source: string;
    key: string;
    nearest?: Schema['ExplainedBinding'] | null;
    onclose: () => void;
  }

  let { vhost, source, key, nearest, onclose }: Props = $props();

  let choosesOne = $state(false);
</script>

{#if nearest && !choosesOne}
  <CopyBindings
    {vhost}
    source={nearest.source}
    keys={{ from: nearest.corrected_key ?? nearest.routing_key, to: key }}
    onchoose={() => (choosesOne = true)}
    {onclose}
  />
{:else}<AddBinding {vhost} start={{ source, ...nearest, routing_key: key }} {onclose} />{/if}
