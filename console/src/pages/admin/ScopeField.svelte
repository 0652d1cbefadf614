<!-- @component Chooses one virtual host, or all of them as the empty string. -->
<script lang="ts">
  import Field from '../../components/Field.svelte';
  import { visible } from '../../lib/format';
  import { vhosts } from '../../lib/vhosts.svelte';

  let { label, all, value = $bindable() }: { label: string; all: string; value: string } = $props();
</script>

<Field {label}>
  <select bind:value>
    <option value="">{all}</option>
    {#each new Set([value, ...vhosts.names].filter(Boolean).sort()) as name (name)}
      <option value={name}>{visible(name)}</option>
    {/each}
  </select>
</Field>
