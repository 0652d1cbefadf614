<script lang="ts">
  import { onMount } from 'svelte';
  import { api, type Schema } from '../../api';
  import { tableOf, type Entry, type Suggestion } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import Name from '../../components/Name.svelte';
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

  /** A renamed key usually needs a binding to each destination of the old key. */
  let others = $state<{ near: Schema['ExplainedBinding']; isChosen: boolean }[]>([]);

  onMount(async () => {
    if (!start.condition) return;
    const question = { vhost, exchange: form.source, key: form.routing_key };
    const answer = await api.post('/api/explain', {}, question).catch(() => undefined);
    others = (answer?.explanation?.path?.near_misses ?? [])
      .filter((near) => near.destination !== start.destination)
      .map((near) => ({ near, isChosen: near.differences[0] === start.differences?.[0] }));
  });

  async function bind(): Promise<void> {
    const body = { routing_key: form.routing_key, arguments: tableOf(entries) };
    const all = [form, ...others.filter(({ isChosen }) => isChosen).map(({ near }) => near)];
    // Together, because a message that is published between two of them reaches only the first.
    await Promise.all(
      all.map(({ destination, destination_type }) => {
        const ends = { vhost, source: form.source, kind: destination_type.charAt(0), destination };
        return api.post('/api/bindings/{vhost}/e/{source}/{kind}/{destination}', ends, body);
      }),
    );
    toast(`Bound ${all.map(({ destination }) => destination).join(', ')} to ${form.source}.`);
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
    {#if others.length}
      <fieldset>
        <legend>Also bind these, which have a similar binding</legend>
        {#each others as other, at (at)}
          <div>
            <label class="check">
              <input type="checkbox" bind:checked={other.isChosen} /><Name text={other.near.destination} /><span
                class="muted"
              >
                <Name text={other.near.condition} />
              </span>
            </label>
          </div>
        {/each}
      </fieldset>
    {/if}
    <ArgumentsField label="Arguments" suggestions={SUGGESTIONS} bind:entries />
  </Form>
</Dialog>
