<!-- @component A label and a hint for the one input, select or textarea inside it. -->
<script lang="ts">
  import type { Snippet } from 'svelte';

  let { label, hint, children }: { label: string; hint?: string; children: Snippet } = $props();

  const id = $props.id();

  function connect(field: HTMLElement): void {
    const control = field.querySelector('input, select, textarea');
    control?.setAttribute('id', id);
    if (hint) control?.setAttribute('aria-describedby', `${id}-hint`);
  }
</script>

<div {@attach connect}>
  <label for={id}>{label}</label>
  {@render children()}
  {#if hint}<span id="{id}-hint" class="muted small">{hint}</span>{/if}
</div>

<style>
  div {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 4px;
  }

  label {
    font-weight: 500;
    overflow-wrap: anywhere;
  }
</style>
