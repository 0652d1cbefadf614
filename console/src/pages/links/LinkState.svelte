<!-- @component A link's state, and its error if it has one. -->
<script lang="ts">
  import { visible } from '../../lib/format';
  import { TONES } from './link';

  let { state: name, error }: { state: keyof typeof TONES; error?: string | null | undefined } = $props();
</script>

<span class={['badge', TONES[name]]}>{name}</span>
{#if error}<div class="small">{visible(error)}</div>{/if}

<style>
  div {
    max-width: 44ch;
    overflow-wrap: anywhere;
  }
</style>
