<!-- @component Edits names with typed values. `tableOf` from `arguments.ts` turns the entries into JSON. -->
<script lang="ts">
  import { tick } from 'svelte';
  import type { Entry, Suggestion } from './arguments';

  let {
    label,
    entries = $bindable(),
    suggestions = [],
  }: { label: string; entries: Entry[]; suggestions?: Suggestion[] } = $props();

  let fieldset: HTMLElement;

  async function add({ name, type }: Pick<Entry, 'name' | 'type'>): Promise<void> {
    entries.push({ name, type, text: type === 'Boolean' ? 'true' : '' });
    await tick();
    [...fieldset.querySelectorAll('input')].at(name ? -1 : -2)?.focus();
  }
</script>

<fieldset bind:this={fieldset}>
  <legend>{label}</legend>
  {#each entries as entry, at (entry)}
    {const hint = $derived(suggestions.find(({ name }) => name === entry.name)?.hint)}
    <div class="entry">
      <input
        class="mono"
        aria-label="Name {at + 1} of {label}"
        placeholder="Name"
        spellcheck="false"
        bind:value={entry.name}
      />
      <input
        class="mono"
        aria-label="Value of {entry.name || at + 1}"
        placeholder="Value"
        spellcheck="false"
        bind:value={entry.text}
      />
      <select aria-label="Type of {entry.name || at + 1}" bind:value={entry.type}>
        {#each ['String', 'Number', 'Boolean', 'JSON'] as type (type)}<option>{type}</option>{/each}
      </select>
      <button
        type="button"
        class="quiet"
        aria-label="Remove {entry.name || at + 1}"
        onclick={() => entries.splice(at, 1)}
      >
        ✕
      </button>
      {#if hint}<span class="muted small">{hint}</span>{/if}
    </div>
  {/each}
  <div class="row suggestions">
    {#each suggestions.filter(({ name }) => !entries.some((entry) => entry.name === name)) as suggestion (suggestion.name)}
      <button type="button" class="small" onclick={() => add(suggestion)}>+ {suggestion.title}</button>
    {/each}
    <button type="button" class="small" onclick={() => add({ name: '', type: 'String' })}>
      + {suggestions.length ? 'Other' : 'Add'}
    </button>
  </div>
</fieldset>

<style>
  .entry {
    display: grid;
    grid-template-columns: 1fr 1fr auto auto;
    gap: 4px 6px;
    margin-bottom: 8px;
  }

  span {
    grid-column: 1 / -1;
  }

  .suggestions {
    gap: 6px;
  }

  .suggestions button {
    font-weight: 400;
  }

  @media (max-width: 760px) {
    .entry {
      grid-template-columns: 1fr auto auto;
    }

    input:first-child {
      grid-column: 1 / -1;
    }
  }
</style>
