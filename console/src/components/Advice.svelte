<!-- @component A sentence from the server in which backticks enclose code. Commands get a copy button. -->
<script lang="ts">
  import { visible } from '../lib/format';
  import Command from './Command.svelte';

  let { text }: { text: string } = $props();
</script>

{#each text.split('`') as part, at (at)}
  {#if at % 2 === 0}{visible(part)}{:else if /^(menzil|ulimit) /.test(part)}<Command text={part} />{:else}
    <code>{visible(part)}</code>
  {/if}
{/each}
