<!-- @component Chooses the virtual host of a form. It is not shown if there is only one. -->
<script lang="ts">
  import { visible } from '../lib/format';
  import { vhosts } from '../lib/vhosts.svelte';
  import Field from './Field.svelte';

  let { value = $bindable() }: { value: string } = $props();
</script>

{#if vhosts.names.length > 1}
  <Field label="Virtual host">
    <select bind:value>
      {#each new Set([value, ...vhosts.names].sort()) as name (name)}<option value={name}>
          {visible(name)}
        </option>{/each}
    </select>
  </Field>
{/if}
