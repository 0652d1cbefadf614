<!-- @component The messages of a stream, from an offset or a time on. -->
<script lang="ts">
  import { api, messageOf, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Table from '../../components/Table.svelte';
  import { download } from '../../lib/download';
  import { attempt } from '../../lib/feedback.svelte';
  import { bytes, time, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import MessageView from './MessageView.svelte';
  import { bytesOf, preview, SHOWN_BYTES_MAX } from './payload';

  type Stored = Schema['StreamMessage'];

  let { vhost, name, end }: { vhost: string; name: string; end: number } = $props();

  const PATH = '/api/queues/{vhost}/{name}/stream/messages';
  const PAGE = 25;

  let page = $state.raw<Schema['StreamPage']>();
  let failure = $state('');
  let selected = $state.raw<Stored>();
  const [offset, from] = $derived([route.get('offset'), route.get('time')]);

  $effect(() => {
    const start = from ? { time: Math.max(0, Date.parse(from)) } : { offset: Number(offset) };
    let isCurrent = true;
    api.get(PATH, { vhost, name, ...start, count: PAGE, encoding: 'base64', truncate: SHOWN_BYTES_MAX }).then(
      (found) => isCurrent && ([page, failure] = [found, '']),
      (error: unknown) => isCurrent && (failure = messageOf(error)),
    );
    return () => (isCurrent = false);
  });

  const at = (offset: number): string => route.with({ offset: Math.max(0, offset), time: undefined });

  async function save({ offset }: Stored): Promise<void> {
    const [whole] = (await api.get(PATH, { vhost, name, offset, count: 1, encoding: 'base64' })).messages;
    if (whole?.offset !== offset) throw new Error('This message is no longer in the stream.');
    download(`message-${offset}.bin`, bytesOf(whole));
  }
</script>

{#snippet open(message: Stored)}
  <button class="small" aria-label="Show offset {message.offset}" onclick={() => (selected = message)}>
    {message.offset}
  </button>
{/snippet}

<div class="fields">
  <Field label="From offset">
    <input
      type="number"
      min="0"
      value={offset}
      onchange={({ currentTarget }) => route.set({ offset: currentTarget.value, time: undefined })}
    />
  </Field>
  <Field label="From time">
    <input
      type="datetime-local"
      step="1"
      value={from}
      onchange={({ currentTarget }) => route.set({ time: currentTarget.value, offset: undefined })}
    />
  </Field>
</div>
{#if failure}<p class="notice warn" role="alert">{visible(failure)}</p>{/if}
{#if page}
  <div class="row">
    <a class="button small" href={at(0)}>Oldest</a>
    <a class="button small" href={at((page.messages[0]?.offset ?? end) - PAGE)}>Previous</a>
    {#if page.next_offset < end}<a class="button small" href={at(page.next_offset)}>Next</a>{/if}
    <a class="button small" href={at(end - PAGE)}>Newest</a>
  </div>
  <Table
    label="Messages"
    rows={page.messages}
    key={({ offset }) => String(offset)}
    columns={[
      { title: 'Offset', cell: open },
      { title: 'Stored at', value: (message) => time(Date.parse(message.time)) },
      { title: 'Routing key', as: 'name', value: (message) => message.routing_key },
      { title: 'Payload', as: 'name', value: preview },
      { title: 'Size', as: bytes, value: (message) => message.payload_bytes },
    ]}
    empty="The stream has no messages from here on."
  />
{/if}
{#if selected}
  {const message = $derived(selected)}
  <Dialog title="Offset {message.offset}" onclose={() => (selected = undefined)}>
    <MessageView {vhost} {message} ondownload={() => attempt(() => save(message))} />
  </Dialog>
{/if}
