<!-- @component A search field that keeps its text in a parameter of the page's address. -->
<script lang="ts">
  import { route } from '../lib/route.svelte';

  interface Props {
    label: string;
    placeholder?: string;
    parameter?: string;
    /** A parameter that a new text removes, such as the page number. */
    resets?: string;
  }

  let { label, placeholder = label, parameter = 'q', resets = 'page' }: Props = $props();

  const applied = $derived(route.get(parameter));
  let text = $derived(applied);

  $effect(() => {
    if (text === applied) return;
    const timer = setTimeout(() => route.set({ [resets]: undefined, [parameter]: text }), 200);
    return () => clearTimeout(timer);
  });
</script>

<input type="search" aria-label={label} {placeholder} spellcheck="false" bind:value={text} />

<style>
  input {
    flex: 1 1 160px;
    max-width: 320px;
  }
</style>
