<!-- @component A field for the name of an exchange or queue, which suggests existing ones. -->
<script lang="ts">
  import { api, type Page } from '../../api';
  import Field from '../../components/Field.svelte';

  interface Props {
    label: string;
    vhost: string;
    kind: 'exchanges' | 'queues';
    value: string;
    required?: boolean;
    placeholder?: string;
  }

  let { label, vhost, kind, value = $bindable(), required = true, placeholder }: Props = $props();

  const id = $props.id();
  let names = $state.raw<string[]>([]);

  $effect(() => {
    const [path, wanted] = [
      `/api/${kind}/{vhost}` as const,
      { vhost, name: value, page: 1, page_size: 20, columns: 'name' },
    ];
    const timer = setTimeout(async () => {
      const page = (await api.get(path, wanted).catch(() => undefined)) as Page<{ name: string }> | undefined;
      names = page?.items.map(({ name }) => name).filter((name) => name && name !== value) ?? [];
    }, 200);
    return () => clearTimeout(timer);
  });
</script>

<Field {label}>
  <input class="mono" list={id} {required} {placeholder} spellcheck="false" autocomplete="off" bind:value />
  <datalist {id}>
    {#each names as name, at (at)}<option value={name}></option>{/each}
  </datalist>
</Field>
