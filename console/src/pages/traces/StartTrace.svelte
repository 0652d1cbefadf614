<!-- @component Starts a trace, and then shows the page of traces. With `of`, its target is fixed. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { href, route } from '../../lib/route.svelte';
  import { currentVhost } from '../../lib/vhosts.svelte';

  interface Props {
    of?: { vhost: string; kind: Schema['TraceTarget']; name: string };
    onclose: () => void;
  }

  let { of, onclose }: Props = $props();

  const trace = $state(untrack(() => ({ vhost: currentVhost() ?? '/', kind: 'exchange' as const, name: '', ...of })));
  let seconds = $state(600);

  async function start(): Promise<void> {
    const { vhost, kind, name } = trace;
    await api.post('/api/message-traces/{vhost}', { vhost }, { kind, name, seconds });
    route.go(href(['traces'], { vhost: route.vhost && vhost }));
    onclose();
  }
</script>

<Dialog title={of ? `Trace ${of.name}` : 'Start a trace'} {onclose}>
  <Form action="Start tracing" onsubmit={start} oncancel={onclose}>
    <p>A trace records what happens to each new message, with its IDs and headers but without its body.</p>
    {#if !of}
      <VhostField bind:value={trace.vhost} />
      <Field label="Messages of">
        <select bind:value={trace.kind}>
          <option value="exchange">An exchange</option>
          <option value="queue">A queue or stream</option>
          <option value="topic">An MQTT topic filter</option>
        </select>
      </Field>
      <Field label={trace.kind === 'topic' ? 'Topic filter' : 'Name'}>
        <input required spellcheck="false" bind:value={trace.name} />
      </Field>
    {/if}
    <Field label="Duration">
      <select bind:value={seconds}>
        <option value={60}>1 minute</option>
        <option value={600}>10 minutes</option>
        <option value={3600}>1 hour</option>
        <option value={86400}>24 hours</option>
      </select>
    </Field>
  </Form>
</Dialog>
