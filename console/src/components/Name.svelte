<!-- @component A name, key or other text that users control, optionally as a link. -->
<script lang="ts">
  import { visibleName } from '../lib/format';

  let { text, href }: { text: string; href?: string | undefined } = $props();
</script>

{#if href}<a class="mono" {href}><bdi>{visibleName(text) || '(empty)'}</bdi></a>{:else}<bdi class="mono">
    {visibleName(text)}
  </bdi>{/if}

<style>
  bdi {
    white-space: pre-wrap;
  }
</style>
