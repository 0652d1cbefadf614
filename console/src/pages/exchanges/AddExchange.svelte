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
  const TYPES: Record<string, Suggestion[]> = {
    direct: [],
    fanout: [],
    topic: [],
    headers: [],
    'x-consistent-hash': [
      { title: 'Hash header', name: 'hash-header', type: 'String', hint: 'The header to hash instead of the routing key' },
      { title: 'Hash property', name: 'hash-property', type: 'String', hint: 'message_id, correlation_id or timestamp' },
    ],
    'x-delayed-message': [{ title: 'Delayed type', name: 'x-delayed-type', type: 'String', hint: 'Required: how due messages are routed, such as direct or topic' }],
    'x-local-random': [],
    'x-modulus-hash': [],
    'x-random': [],
    'x-recent-history': [{ title: 'History length', name: 'x-recent-history-length', type: 'Number', hint: 'Messages that a new binding gets' }],
  };
  // prettier-ignore
  const COMMON: Suggestion[] = [
    { title: 'Alternate exchange', name: 'alternate-exchange', type: 'String', hint: 'Gets the messages that match no binding' },
    { title: 'Atomic routing', name: 'atomic-routing', type: 'Boolean', hint: 'All matching queues store a message, or none does' },
  ];

  let name = $state('');
  let type = $state('direct');
  let durable = $state(true);
  let autoDelete = $state(false);
  let internal = $state(false);
  let entries = $state<Entry[]>([]);

  function suggestRequired(): void {
    entries = entries.filter((entry) => entry.name !== 'x-delayed-type');
    if (type === 'x-delayed-message') entries.push({ name: 'x-delayed-type', text: 'direct', type: 'String' });
  }

  async function add(): Promise<void> {
    const body = { type, durable, auto_delete: autoDelete, internal, arguments: tableOf(entries) };
    await api.put('/api/exchanges/{vhost}/{name}', { vhost, name }, body);
    route.go(to.exchange(vhost, name));
  }
</script>

<Dialog title="Add an exchange" {onclose}>
  <Form action="Add exchange" onsubmit={add} oncancel={onclose}>
    <div class="fields">
      <Field label="Name"><input class="mono" required spellcheck="false" bind:value={name} /></Field>
      <VhostField bind:value={vhost} />
      <Field label="Type">
        <select bind:value={type} onchange={suggestRequired}>
          {#each Object.keys(TYPES) as one (one)}<option>{one}</option>{/each}
        </select>
      </Field>
    </div>
    <div class="row">
      <label class="check"><input type="checkbox" bind:checked={durable} /> Durable</label>
      <label class="check"><input type="checkbox" bind:checked={autoDelete} /> Auto delete</label>
      <label class="check"><input type="checkbox" bind:checked={internal} /> Internal</label>
    </div>
    <ArgumentsField label="Arguments" suggestions={[...(TYPES[type] ?? []), ...COMMON]} bind:entries />
  </Form>
</Dialog>
