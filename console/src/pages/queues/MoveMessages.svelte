<!-- @component Moves a queue's messages to another queue, with a shovel that then deletes itself. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { plural } from '../../lib/format';
  import { exists } from '../admin/request.svelte';
  import NameField from '../exchanges/NameField.svelte';

  let { queue, onclose }: { queue: Schema['Queue']; onclose: () => void } = $props();

  const PATH = '/api/parameters/{component}/{vhost}/{name}';
  const { vhost, name } = $derived(queue);
  let destination = $state('');

  async function move(): Promise<void> {
    if (destination === name) throw new Error('The destination must be another queue.');
    const key = { component: 'shovel', vhost, name: `Move from ${name}` };
    if (await exists(api.get(PATH, key))) throw new Error('A move from this queue has not ended. See it under Links.');
    const uri = `amqp:///${encodeURIComponent(vhost)}`;
    const source = { 'src-uri': uri, 'src-queue': name, 'src-predeclared': true, 'src-delete-after': 'queue-length' };
    await api.put(PATH, key, { value: { ...source, 'dest-uri': uri, 'dest-queue': destination } });
    toast(`Moving the messages to ${destination}.`);
    onclose();
  }
</script>

<Dialog title="Move the messages of {name}" {onclose}>
  <Form action="Move {plural(queue.messages_ready, 'message')}" onsubmit={move} oncancel={onclose}>
    <NameField label="To queue" {vhost} kind="queues" bind:value={destination} />
    <p>
      A shovel moves the messages that are ready now, and then deletes itself. A missing destination is declared. An
      existing one applies its TTL and length limit to them, which can drop messages.
    </p>
    {#if queue.consumers}
      <p class="notice warn">
        This queue has {plural(queue.consumers, 'consumer')}. For each message that a consumer takes first, the shovel
        waits for a later one. You can delete it under Links.
      </p>
    {/if}
  </Form>
</Dialog>
