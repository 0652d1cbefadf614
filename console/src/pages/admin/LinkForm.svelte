<!-- @component Adds a shovel between two queues, or a federation upstream. -->
<script lang="ts">
  import { api } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { exists } from './request.svelte';

  let { vhost, isShovel, onclose }: { vhost: string; isShovel: boolean; onclose: () => void } = $props();

  const PATH = '/api/parameters/{component}/{vhost}/{name}';
  const URI = 'amqp://USER:PASSWORD@HOST/VHOST';
  const kind = $derived(isShovel ? 'shovel' : 'upstream');
  let fields = $state<Record<string, string>>({});

  async function save(): Promise<void> {
    const { name = '', ...value } = fields;
    const key = { component: isShovel ? 'shovel' : 'federation-upstream', vhost, name };
    if (await exists(api.get(PATH, key))) throw new Error(`The ${kind} ${name} already exists. Choose another name.`);
    if (isShovel) for (const uri of ['src-uri', 'dest-uri']) value[uri] ||= `amqp:///${encodeURIComponent(vhost)}`;
    await api.put(PATH, key, { value });
    toast(`Added ${name}.`);
    onclose();
  }
</script>

{#snippet field(label: string, key: string, hint?: string, required = true)}
  <Field {label} {hint}>
    <input class="mono" {required} autocomplete="off" spellcheck="false" bind:value={fields[key]} />
  </Field>
{/snippet}

<Dialog title={isShovel ? 'Add a shovel' : 'Add a federation upstream'} {onclose}>
  <Form action="Add {kind}" onsubmit={save} oncancel={onclose}>
    <div class="fields">
      {@render field('Name', 'name')}
      <VhostField bind:value={vhost} />
    </div>
    {#if isShovel}
      {#each [['Source', 'src'], ['Destination', 'dest']] as [title, side] (side)}
        <div class="fields">
          {@render field(`${title} URI`, `${side}-uri`, 'Empty for this virtual host', false)}
          {@render field(`${title} queue`, `${side}-queue`, 'Declared if it is missing')}
        </div>
      {/each}
      <p class="muted">
        The URI of another broker is <code>{URI}</code>. The shovel starts at once, and also takes every later message
        until you delete it. To move only what a queue holds now, use <b>Move messages</b> on its page.
      </p>
    {:else}
      {@render field('URI', 'uri', URI)}
      <p class="muted">To use the upstream, add a policy with the key <code>federation-upstream</code>.</p>
    {/if}
  </Form>
</Dialog>
