<!-- @component The targets that may have missed or discarded messages. -->
<script lang="ts">
  import { count, plural, visible } from '../../lib/format';
  import type { Missed } from './missed';

  let { missed }: { missed: Missed } = $props();
</script>

{#if missed.incomplete}
  <p>{plural(missed.incomplete, 'message')} may have missed a target, or made it discard others:</p>
  <ul>
    {#each missed.left_out ?? [] as one (one.target)}<li>{visible(one.target)}: up to {count(one.missed)}</li>{/each}
  </ul>
{/if}
