<!-- @component A name, key or other text that users control, optionally as a link. -->
<script lang="ts">
  import { visible } from '../lib/format';

  let { text, href }: { text: string; href?: string | undefined } = $props();
</script>

{#if href}<a class="mono" {href}><bdi>{visible(text) || '(empty)'}</bdi></a>{:else}<bdi class="mono">
    {visible(text)}
  </bdi>{/if}
