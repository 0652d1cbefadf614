<!-- @component RabbitMQ's "Get messages", which takes messages as a consumer does. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { download } from '../../lib/download';
  import { plural } from '../../lib/format';
  import MessageView from './MessageView.svelte';
  import { bytesOf, type Message } from './payload';

  let { vhost, name, onclose }: { vhost: string; name: string; onclose: () => void } = $props();

  const REQUEUED =
    'The messages return to the queue, marked as redelivered. Those that exceed a TTL, a length limit or a delivery limit can be dropped or dead-lettered instead.';
  const MODES: Record<Schema['AckMode'], { title: string; effect: string; verb?: string }> = {
    ack_requeue_true: { title: 'Nack message requeue true', effect: REQUEUED },
    ack_requeue_false: {
      title: 'Automatic ack',
      effect: 'The messages are removed from the queue and shown only here. It cannot be undone.',
      verb: 'remove',
    },
    reject_requeue_true: { title: 'Reject requeue true', effect: REQUEUED },
    reject_requeue_false: {
      title: 'Reject requeue false',
      effect: 'The messages are dead-lettered, or destroyed if the queue has no dead letter exchange.',
      verb: 'reject',
    },
  };

  let ackmode = $state<Schema['AckMode']>('ack_requeue_true');
  let count = $state(1);
  let messages = $state.raw<Message[]>();
  const { effect, verb } = $derived(MODES[ackmode]);

  async function get(): Promise<void> {
    const got = await api.post(
      '/api/queues/{vhost}/{name}/get',
      { vhost, name },
      { count, ackmode, encoding: 'base64' },
    );
    messages = got;
  }
</script>

<Dialog title="Get messages from {name}" {onclose}>
  <Form action="Get {verb ? `and ${verb}` : ''} {plural(count, 'message')}" danger={!!verb} onsubmit={get}>
    <div class="fields">
      <Field label="Ack mode">
        <select bind:value={ackmode}>
          {#each Object.entries(MODES) as [mode, { title }] (mode)}<option value={mode}>{title}</option>{/each}
        </select>
      </Field>
      <Field label="Messages"><input type="number" required min="1" max="100" bind:value={count} /></Field>
    </div>
    <p class={['notice', verb ? 'lost' : 'warn']}>{effect}</p>
  </Form>
  {#if messages}
    <p role="status">{messages.length ? `Got ${plural(messages.length, 'message')}.` : 'The queue is empty.'}</p>
    {#each messages as message, at (message)}
      <section class="card">
        <h3>Message {at + 1}</h3>
        <MessageView {vhost} {message} ondownload={() => download(`message-${at + 1}.bin`, bytesOf(message))} />
      </section>
    {/each}
  {/if}
</Dialog>
