<script lang="ts">
  import { api } from '../../api';
  import { tableOf, type Entry, type Suggestion } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { route, to } from '../../lib/route.svelte';

  let { vhost, onclose }: { vhost: string; onclose: () => void } = $props();

  // prettier-ignore
  const SUGGESTIONS: Suggestion[] = [
    { title: 'Message TTL', name: 'x-message-ttl', type: 'Number', hint: 'Milliseconds that a message may wait' },
    { title: 'Auto expire', name: 'x-expires', type: 'Number', hint: 'Milliseconds without use until the queue is deleted' },
    { title: 'Max length', name: 'x-max-length', type: 'Number', hint: 'Ready messages' },
    { title: 'Max length bytes', name: 'x-max-length-bytes', type: 'Number', hint: 'Total body size of ready messages' },
    { title: 'Overflow behaviour', name: 'x-overflow', type: 'String', hint: 'drop-head, reject-publish or reject-publish-dlx' },
    { title: 'Dead letter exchange', name: 'x-dead-letter-exchange', type: 'String' },
    { title: 'Dead letter routing key', name: 'x-dead-letter-routing-key', type: 'String' },
    { title: 'Delivery limit', name: 'x-delivery-limit', type: 'Number', hint: 'Redeliveries before a message is dead-lettered' },
    { title: 'Maximum priority', name: 'x-max-priority', type: 'Number', hint: 'Up to 255' },
    { title: 'Single active consumer', name: 'x-single-active-consumer', type: 'Boolean' },
  ];

  const RETENTION: Suggestion[] = [
    { title: 'Max age', name: 'x-max-age', type: 'String', hint: 'Such as 12h or 7D' },
    { title: 'Max length bytes', name: 'x-max-length-bytes', type: 'Number', hint: 'Total size of the messages' },
  ];

  let name = $state('');
  let type = $state('');
  let durable = $state(true);
  let autoDelete = $state(false);
  let entries = $state<Entry[]>([]);

  async function add(): Promise<void> {
    const body = { type: type || undefined, durable, auto_delete: autoDelete, arguments: tableOf(entries) };
    await api.put('/api/queues/{vhost}/{name}', { vhost, name }, body);
    route.go(to.queue(vhost, name));
  }
</script>

<Dialog title="Add a queue" {onclose}>
  <Form action="Add queue" onsubmit={add} oncancel={onclose}>
    <div class="fields">
      <Field label="Name"><input class="mono" required spellcheck="false" bind:value={name} /></Field>
      <VhostField bind:value={vhost} />
      <Field label="Type">
        <select bind:value={type}>
          <option value="">Default for virtual host</option>
          <option value="classic">Classic</option>
          <option value="quorum">Quorum</option>
          <option value="stream">Stream</option>
        </select>
      </Field>
    </div>
    <div class="row">
      <label class="check"><input type="checkbox" bind:checked={durable} /> Durable</label>
      <label class="check"><input type="checkbox" bind:checked={autoDelete} /> Auto delete</label>
    </div>
    <ArgumentsField label="Arguments" suggestions={type === 'stream' ? RETENTION : SUGGESTIONS} bind:entries />
  </Form>
</Dialog>
