<script lang="ts">
  import { api, type Schema } from '../../api';
  import { tableOf, type Entry, type Suggestion } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import NameField from './NameField.svelte';

  interface Props {
    vhost: string;
    /** What the form is filled with. To bind a routing key that is unroutable, pass its nearest binding with that key. */
    start: Partial<Schema['ExplainedBinding']>;
    onclose: () => void;
  }

  let { vhost, start, onclose }: Props = $props();

  // prettier-ignore
  const SUGGESTIONS: Suggestion[] = [
    { title: 'Match mode', name: 'x-match', type: 'String', hint: 'For a headers exchange: all, any, all-with-x or any-with-x' },
    { title: 'Replay from', name: 'x-replay-from', type: 'String', hint: 'For an exchange that retains messages: first, last, or an interval such as 1h' },
  ];

  // svelte-ignore state_referenced_locally
  const form = $state({ source: '', destination: '', destination_type: 'queue', routing_key: '', ...start });
  let entries = $state<Entry[]>([]);

  async function bind(): Promise<void> {
    const { source, destination, destination_type, routing_key } = form;
    const ends = { vhost, source, kind: destination_type.charAt(0), destination };
    await api.post('/api/bindings/{vhost}/e/{source}/{kind}/{destination}', ends, {
      routing_key,
      arguments: tableOf(entries),
    });
    toast(`Bound ${destination} to ${source}.`);
    onclose();
  }
</script>

<Dialog title="Add a binding" {onclose}>
  <Form action="Bind" onsubmit={bind} oncancel={onclose}>
    <div class="fields">
      <NameField label="From exchange" {vhost} kind="exchanges" bind:value={form.source} />
      <Field label="Routing key"><input class="mono" spellcheck="false" bind:value={form.routing_key} /></Field>
    </div>
    <div class="fields">
      <Field label="Destination type">
        <select bind:value={form.destination_type}>
          <option value="queue">Queue</option>
          <option value="exchange">Exchange</option>
        </select>
      </Field>
      <NameField
        label="To {form.destination_type}"
        {vhost}
        kind={form.destination_type === 'queue' ? 'queues' : 'exchanges'}
        bind:value={form.destination}
      />
    </div>
    <ArgumentsField label="Arguments" suggestions={SUGGESTIONS} bind:entries />
  </Form>
</Dialog>
