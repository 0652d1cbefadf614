<!-- @component Adds a virtual host, or edits `existing`. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { route, to } from '../../lib/route.svelte';
  import { tagsOf } from './access';
  import { exists } from './request.svelte';

  let { existing, onclose }: { existing?: Schema['VirtualHost']; onclose: () => void } = $props();

  const before = untrack(() => existing);
  let vhost = $state(before?.name ?? '');
  let tagText = $state(before?.tags.join(', ') ?? '');
  let fields = $state({
    description: before?.description ?? '',
    default_queue_type: before?.default_queue_type ?? 'classic',
    protected_from_deletion: before?.protected_from_deletion ?? false,
    tracing: before?.tracing ?? false,
  });

  async function save(): Promise<void> {
    const body = { ...fields, tags: tagsOf(tagText) };
    if (before) {
      await api.patch('/api/vhosts/{vhost}', { vhost }, body);
      toast(`Saved virtual host ${vhost}.`);
      return onclose();
    }
    if (await exists(api.get('/api/vhosts/{vhost}', { vhost, columns: 'name' }))) {
      throw new Error(`The virtual host ${vhost} already exists. Choose another name, or edit that one.`);
    }
    await api.put('/api/vhosts/{vhost}', { vhost }, body);
    toast(`Added virtual host ${vhost}.`);
    route.go(to.vhost(vhost));
  }
</script>

<Dialog title={before ? `Edit virtual host ${before.name}` : 'Add a virtual host'} {onclose}>
  <Form action="{before ? 'Save' : 'Add'} virtual host" onsubmit={save} oncancel={onclose}>
    {#if !before}
      <Field label="Name"><input class="mono" required spellcheck="false" bind:value={vhost} /></Field>
    {/if}
    <Field label="Description"><input bind:value={fields.description} /></Field>
    <div class="fields">
      <Field label="Tags" hint="Separated by commas"><input spellcheck="false" bind:value={tagText} /></Field>
      <Field label="Default queue type">
        <select bind:value={fields.default_queue_type}>
          <option value="classic">Classic</option>
          <option value="quorum">Quorum</option>
        </select>
      </Field>
    </div>
    <label class="check">
      <input type="checkbox" bind:checked={fields.protected_from_deletion} /> Protect from deletion
    </label>
    <label class="check">
      <input type="checkbox" bind:checked={fields.tracing} /> Trace messages to amq.rabbitmq.trace (slows the virtual host)
    </label>
  </Form>
</Dialog>
