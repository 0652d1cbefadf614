<!-- @component A dialog with one delayed message, or one that waits for an MQTT client. -->
<script lang="ts">
  import { messageOf, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import { download } from '../../lib/download';
  import { attempt } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import MessageView from './MessageView.svelte';
  import { bytesOf, SHOWN_BYTES_MAX } from './payload';

  interface Props {
    vhost: string;
    id: string;
    /** Requests a page of the backlog with these options. */
    read: (options: {
      after: string;
      count: number;
      encoding: string;
      truncate?: number;
    }) => Promise<Schema['BacklogPage']>;
    onclose: () => void;
  }

  let { vhost, id, read, onclose }: Props = $props();

  async function find(limit: { truncate?: number }): Promise<Schema['BacklogMessage']> {
    const page = await read({ after: String(BigInt(id) - 1n), count: 1, encoding: 'base64', ...limit });
    const [message] = page.messages;
    if (message?.id === id) return message;
    throw new Error(
      page.withheld ? 'You do not have permission to read this topic.' : 'This message is no longer waiting.',
    );
  }

  const found = $derived(find({ truncate: SHOWN_BYTES_MAX }));
  const save = async (): Promise<void> => download(`message-${id}.bin`, bytesOf(await find({})));
</script>

<Dialog title="Message {id}" wide {onclose}>
  {#await found}
    <p class="empty" aria-busy="true">Loading…</p>
  {:then message}
    <MessageView {vhost} {message} ondownload={() => attempt(save)} />
  {:catch error}
    <p class="notice warn" role="alert">{visible(messageOf(error))}</p>
  {/await}
</Dialog>
