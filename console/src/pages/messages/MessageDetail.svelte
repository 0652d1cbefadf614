<!-- @component The message that is selected in the browser, with its actions. -->
<script lang="ts">
  import { address, api, ApiError, messageOf, rights, session, type Schema } from '../../api';
  import { copy, download } from '../../lib/download';
  import { attempt } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import EditMessage from './EditMessage.svelte';
  import MessageView from './MessageView.svelte';
  import { bytesOf, SHOWN_BYTES_MAX } from './payload';

  type Peeked = Schema['PeekedMessage'];

  /** `listed` is the list's copy, which may have only the start of the payload. */
  let { vhost, name, id, listed }: { vhost: string; name: string; id: string; listed: Peeked | undefined } = $props();

  const EDITED_BYTES_MAX = 1 << 20;
  const PATH = '/api/queues/{vhost}/{name}/messages/{id}';

  const may = rights(() => ({ vhost }));
  let fetched = $state.raw<Peeked>();
  let failure = $state.raw<{ id: string; text: string }>();
  let edited = $state.raw<Peeked>();
  const message = $derived(fetched?.id === id ? fetched : listed);

  $effect(() => {
    if (listed && bytesOf(listed).length === listed.payload_bytes) return;
    const asked = id;
    api.get(PATH, { vhost, name, id, encoding: 'base64', truncate: SHOWN_BYTES_MAX }).then(
      (found) => asked === id && ([fetched, failure] = [found, undefined]),
      (error: unknown) => {
        const isGone = error instanceof ApiError && error.status === 404;
        failure = { id: asked, text: isGone ? 'This message is no longer in the queue.' : messageOf(error) };
      },
    );
  });

  /** The message with all of its payload. */
  async function whole(known: Peeked): Promise<Peeked> {
    if (bytesOf(known).length === known.payload_bytes) return known;
    return api.get(PATH, { vhost, name, id, encoding: 'base64' });
  }

  async function save(known: Peeked): Promise<void> {
    const [file, bytes] = [`message-${id}.bin`, bytesOf(known)];
    if (bytes.length === known.payload_bytes) return download(file, bytes);
    download(file, await (await session.send(address(`${PATH}/body`, { vhost, name, id }))).blob());
  }

  async function copyJson(known: Peeked): Promise<void> {
    const { routing_key, properties, payload, payload_encoding } = await whole(known);
    await copy(JSON.stringify({ routing_key, properties, payload, payload_encoding }, null, 2));
  }
</script>

<section class="card" aria-label="Message">
  <div class="row">
    <a class="button small back" href={route.with({ message: undefined })}>← All messages</a>
    <h2>Message {visible(id)}</h2>
    {#if message && message.payload_bytes <= EDITED_BYTES_MAX}
      <div class="row end">
        <button class="small" onclick={() => attempt(() => copyJson(message))}>Copy as JSON</button>
        {#if may.write}
          <button class="small" onclick={() => attempt(async () => (edited = await whole(message)))}>
            Edit and publish
          </button>
        {/if}
      </div>
    {/if}
  </div>
  {#if failure?.id === id}<p class="notice warn" role="alert">{visible(failure.text)}</p>{/if}
  {#if message}<MessageView {vhost} {message} ondownload={() => attempt(() => save(message))} />{/if}
</section>
{#if edited}<EditMessage {vhost} queue={name} message={edited} onclose={() => (edited = undefined)} />{/if}

<style>
  h2 {
    overflow-wrap: anywhere;
  }

  @media (min-width: 1001px) {
    .back {
      display: none;
    }
  }
</style>
