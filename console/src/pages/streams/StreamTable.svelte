<!-- @component Messages of a stream, each of which opens in a dialog. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Table from '../../components/Table.svelte';
  import { download } from '../../lib/download';
  import { attempt } from '../../lib/feedback.svelte';
  import { bytes, time } from '../../lib/format';
  import MessageView from '../messages/MessageView.svelte';
  import { bytesOf, preview, SHOWN_BYTES_MAX } from '../messages/payload';

  type Stored = Schema['StreamMessage'];

  let { vhost, name, messages, empty }: { vhost: string; name: string; messages: Stored[]; empty: string } = $props();

  let selected = $state.raw<Stored>();

  /** The list has only the start of each payload. */
  async function read(offset: number, truncate?: number): Promise<Stored> {
    const options = { vhost, name, offset: String(offset), count: 1, encoding: 'base64', truncate };
    const [message] = (await api.get('/api/queues/{vhost}/{name}/stream/messages', options)).messages;
    if (message?.offset !== offset) throw new Error('This message is no longer in the stream.');
    return message;
  }

  const show = (offset: number) => attempt(async () => (selected = await read(offset, SHOWN_BYTES_MAX)));
  const save = (offset: number) => attempt(async () => download(`message-${offset}.bin`, bytesOf(await read(offset))));
</script>

{#snippet open({ offset }: Stored)}
  <button class="small" aria-label="Show offset {offset}" onclick={() => show(offset)}>{offset}</button>
{/snippet}

<Table
  label="Messages"
  rows={messages}
  key={({ offset }) => String(offset)}
  columns={[
    { title: 'Offset', cell: open },
    { title: 'Stored at', value: (message) => time(Date.parse(message.time)) },
    { title: 'Routing key', as: 'name', value: (message) => message.routing_key },
    { title: 'Payload', as: 'name', value: preview },
    { title: 'Size', as: bytes, value: (message) => message.payload_bytes },
  ]}
  {empty}
/>
{#if selected}
  {const message = $derived(selected)}
  <Dialog title="Offset {message.offset}" onclose={() => (selected = undefined)}>
    <MessageView {vhost} {message} ondownload={() => save(message.offset)} />
  </Dialog>
{/if}
