<!-- @component Global parameters, and the parameters of virtual hosts. -->
<script lang="ts">
  import { address, api, liveList, session, type Schema } from '../../api';
  import { stream } from '../../api/stream.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import List from '../../components/List.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { lossOf, withoutSecrets } from './link';
  import RowActions from './RowActions.svelte';

  const globals = liveList('/api/global-parameters', () => ({}), { pageSize: 20 });
  const parameters = liveList('/api/parameters', () => ({}), { prefix: 'vhost-', filter: 'search', pageSize: 20 });
  let form = $state<{ name: string; text: string }>();

  function shown({ value }: { value: unknown }): string {
    const text = JSON.stringify(value, withoutSecrets);
    return text.length > 200 ? `${text.slice(0, 200)}…` : text;
  }

  async function save({ name, text }: { name: string; text: string }): Promise<void> {
    try {
      JSON.parse(text);
    } catch (cause) {
      throw new Error('The value must be valid JSON. Put a string in double quotes.', { cause });
    }
    // The text is sent as typed, because parsing would change large integers.
    await session.send(address('/api/global-parameters/{name}', { name }), {
      method: 'PUT',
      body: `{"value":${text}}`,
    });
    stream.reopen();
    toast(`Set ${name}.`);
    form = undefined;
  }

  function remove(name: string, request: () => Promise<unknown>, loss = ''): void {
    confirm({
      title: `Delete parameter ${name}?`,
      text: `Its value cannot be restored, except from an export. ${loss}`,
      action: 'Delete parameter',
      run: () => request().then(() => toast(`Deleted ${name}.`)),
    });
  }
</script>

{#snippet globalButtons({ name }: { name: string })}
  <RowActions {name} ondelete={() => remove(name, () => api.delete('/api/global-parameters/{name}', { name }))} />
{/snippet}

{#snippet buttons(parameter: Schema['Parameter'])}
  {const { component, vhost, name } = $derived(parameter)}
  {#if component !== 'operator_policy'}
    <RowActions
      {name}
      ondelete={() =>
        remove(
          name,
          () => api.delete('/api/parameters/{component}/{vhost}/{name}', { component, vhost, name }),
          lossOf(parameter),
        )}
    />
  {/if}
{/snippet}

<div class="row">
  <h2>Global parameters</h2>
  <button class="small end" onclick={() => (form = { name: '', text: '' })}>Set a global parameter</button>
</div>
<List
  label="global parameters"
  list={globals}
  key={({ name }) => name}
  columns={[
    { title: 'Name', as: 'name', sort: 'name', value: (p) => p.name },
    { title: 'Value', as: 'name', value: shown },
    { title: '', cell: globalButtons },
  ]}
  empty="There are no global parameters."
/>
<h2>Virtual host parameters</h2>
<List
  label="virtual host parameters"
  list={parameters}
  key={({ vhost, component, name }) => `${vhost} ${component} ${name}`}
  columns={[
    { title: 'Name', as: 'name', sort: 'name', value: (p) => p.name },
    { title: 'Virtual host', as: 'name', sort: 'vhost', value: (p) => p.vhost },
    { title: 'Component', as: 'name', sort: 'component', value: (p) => p.component },
    { title: 'Value', as: 'name', value: shown },
    { title: '', cell: buttons },
  ]}
  empty="There are none. Limits, operator policies, links and imported parameters appear here."
/>
{#if form}
  {const draft = $derived(form)}
  <Dialog title="Set a global parameter" onclose={() => (form = undefined)}>
    <Form action="Set parameter" onsubmit={() => save(draft)} oncancel={() => (form = undefined)}>
      <Field label="Name" hint="Replaces a parameter of the same name. Only cluster_name affects the broker.">
        <input class="mono" required spellcheck="false" bind:value={form.name} />
      </Field>
      <Field label="Value" hint="JSON">
        <textarea required rows="4" spellcheck="false" bind:value={form.text}></textarea>
      </Field>
    </Form>
  </Dialog>
{/if}
