<!-- @component A field for the name of an existing object, which suggests names from the server. -->
<script lang="ts">
  import Field from '../../components/Field.svelte';
  import { pageOf, requested } from './request.svelte';

  interface Props {
    label: string;
    value: string;
    /** Requests a list with these parameters. */
    search: (query: {
      name: string;
      page: number;
      columns: string;
    }) => Promise<{ items: { name: string }[] } | unknown[]>;
    /** The search is repeated when this changes. */
    scope?: string;
  }

  let { label, value = $bindable(), search, scope = '' }: Props = $props();

  const id = $props.id();
  const found = requested(
    () => ({ name: value, scope }),
    ({ name }) => search({ name, page: 1, columns: 'name' }),
  );
</script>

<Field {label}>
  <input class="mono" required list={id} autocomplete="off" spellcheck="false" bind:value />
  <datalist {id}>
    {#each pageOf(found.data)?.items ?? [] as { name }, at (at)}<option value={name}></option>{/each}
  </datalist>
</Field>
