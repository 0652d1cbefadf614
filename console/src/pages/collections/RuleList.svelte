<!-- @component Edits a list of objects in an ingest rule, such as its alerts. -->
<script lang="ts" generics="Item extends { name: string }">
  import Field from '../../components/Field.svelte';

  interface Props {
    label: string;
    hint: string;
    /** What one item is called. */
    noun: string;
    items: Item[];
    inputs: [key: keyof Item, label: string, type: 'text' | 'number'][];
  }

  let { label, hint, noun, items = $bindable(), inputs }: Props = $props();
</script>

<fieldset>
  <legend>{label}</legend>
  <p class="muted small">{hint}</p>
  {#each items as item, at (item)}
    <div class="item" role="group" aria-label="{noun} {at + 1}">
      <div class="inputs">
        {#each inputs as [key, title, type] (key)}
          <Field label={title}>
            <input
              {type}
              step="any"
              required={key === 'name'}
              spellcheck="false"
              autocapitalize="off"
              bind:value={item[key]}
            />
          </Field>
        {/each}
      </div>
      <button type="button" class="quiet small" aria-label="Remove {noun} {at + 1}" onclick={() => items.splice(at, 1)}>
        ✕
      </button>
    </div>
  {/each}
  <button type="button" class="small" onclick={() => items.push({ name: '' } as Item)}>+ Add {noun}</button>
</fieldset>

<style>
  p,
  .item {
    margin-bottom: 8px;
  }

  .item {
    display: grid;
    grid-template-columns: minmax(0, 1fr) auto;
    align-items: start;
    gap: 4px;
    padding: 8px;
    border: 1px solid var(--line);
    border-radius: 8px;
  }

  .inputs {
    display: grid;
    grid-template-columns: repeat(auto-fit, minmax(140px, 1fr));
    gap: 8px;
  }
</style>
