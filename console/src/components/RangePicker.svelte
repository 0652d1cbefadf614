<!-- @component Selects the time range of the page's charts. -->
<script lang="ts">
  import { range, RANGES } from '../lib/history';
  import { route } from '../lib/route.svelte';

  interface Props {
    label?: string;
    /** By default, the ranges for which the server keeps samples. */
    ranges?: readonly { id: string; title: string }[];
    selected?: string;
    onselect?: (id: string) => void;
  }

  let {
    label = 'Time range',
    ranges = RANGES,
    selected,
    onselect = (id) => route.set({ range: id }),
  }: Props = $props();
</script>

<div role="group" aria-label={label}>
  {#each ranges as { id, title } (id)}
    <button class="small quiet" aria-pressed={(selected ?? range().id) === id} onclick={() => onselect(id)}>
      {title}
    </button>
  {/each}
</div>

<style>
  div {
    display: inline-flex;
    flex-wrap: wrap;
    padding: 2px;
    border-radius: 8px;
    background: var(--line);
  }

  div button.quiet[aria-pressed='true'] {
    background: var(--surface);
  }
</style>
