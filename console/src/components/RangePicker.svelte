<!-- @component Selects the time range of the page's charts. -->
<script lang="ts">
  import { range, RANGES } from '../lib/history';
  import { route } from '../lib/route.svelte';
</script>

<div role="group" aria-label="Time range">
  {#each RANGES as { id, title } (id)}
    <button class="small quiet" aria-pressed={range().id === id} onclick={() => route.set({ range: id })}>
      {title}
    </button>
  {/each}
</div>

<style>
  div {
    display: inline-flex;
    padding: 2px;
    border-radius: 8px;
    background: var(--line);
  }

  div button.quiet[aria-pressed='true'] {
    background: var(--surface);
  }
</style>
