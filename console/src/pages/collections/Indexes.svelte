<!-- @component The indexes of a collection. -->
<script lang="ts">
  import { api } from '../../api';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import Table from '../../components/Table.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import RowActions from '../admin/RowActions.svelte';
  import type { Target } from './query.svelte';

  let { target, indexes, mayChange }: { target: Target; indexes: string[]; mayChange: boolean } = $props();

  const ROUTE = '/api/collections/{vhost}/{name}/indexes/{path}';
  const BUILT_IN = ['_id', '_received_at'];

  let path = $state('');

  async function add(): Promise<void> {
    await api.put(ROUTE, { ...target, path });
    toast(`${path} has an index.`);
    path = '';
  }

  function remove(path: string): void {
    confirm({
      title: `Delete the index of ${path}?`,
      text: 'The documents stay. Queries on this field become slower in a large collection.',
      action: 'Delete index',
      run: () => api.delete(ROUTE, { ...target, path }).then(() => toast(`Deleted the index of ${path}.`)),
    });
  }
</script>

{#snippet buttons(path: string)}
  {#if BUILT_IN.includes(path)}<span class="badge muted">Built in</span>
  {:else if mayChange}<RowActions name={path} ondelete={() => remove(path)} />{/if}
{/snippet}

<Table
  label="Indexes"
  rows={[...BUILT_IN, ...indexes]}
  key={(path) => path}
  columns={[
    { title: 'Field', as: 'name', value: (path) => path },
    { title: '', cell: buttons },
  ]}
/>
{#if mayChange}
  <section class="card">
    <h2>Add an index</h2>
    <Form action="Add index" onsubmit={add}>
      <Field label="Field" hint="A dotted path, such as device.id. Building the index reads every document.">
        <input class="mono" required spellcheck="false" autocapitalize="off" bind:value={path} />
      </Field>
    </Form>
  </section>
{/if}
