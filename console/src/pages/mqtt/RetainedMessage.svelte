<!-- @component One retained message. It is read on request, so that an update does not clear a selection. -->
<script lang="ts">
  import { api, messageOf, type Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import { bytes, time, visible } from '../../lib/format';
  import Json from '../messages/Json.svelte';

  const SHOWN_BYTES = 65_536;

  let { vhost, topic }: { vhost: string; topic: string } = $props();

  const read = () =>
    api.get('/api/mqtt/retained/{vhost}', { vhost, filter: topic, page_size: 1, truncate: SHOWN_BYTES });
  let request = $derived(read());
  let isHex = $state(false);

  function hex({ payload, payload_encoding }: Schema['RetainedContent']): string {
    const all =
      payload_encoding === 'base64'
        ? [...atob(payload)].map((byte) => byte.charCodeAt(0))
        : [...new TextEncoder().encode(payload)];
    return all.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
  }
</script>

{#await request}
  <p class="empty" aria-busy="true">Loading…</p>
{:then { items: [message] }}
  {#if message}
    {const { content, payload_bytes, qos, expires_at } = $derived(message)}
    <Details
      items={[
        ['Size', bytes(payload_bytes)],
        ['QoS', qos],
        ['Expires', expires_at ? time(expires_at) : 'never'],
      ]}
    />
    {#if content}
      {const isBinary = $derived(content.payload_encoding === 'base64')}
      <pre>{#if isHex || isBinary}{hex(content)}{:else}<Json
            text={content.payload}
            isCut={payload_bytes > SHOWN_BYTES}
          />{/if}</pre>
      <div class="row">
        {#if !isBinary}<label class="check"><input type="checkbox" bind:checked={isHex} /> Hex</label>{/if}
        {#if payload_bytes > SHOWN_BYTES}<span class="muted">Only the first {bytes(SHOWN_BYTES)} are shown.</span>{/if}
        <button class="end" onclick={() => (request = read())}>Refresh</button>
      </div>
    {:else}
      <p class="notice warn">To see the payload, you need read permission on the MQTT exchange and on this topic.</p>
    {/if}
  {:else}
    <p class="notice warn">This topic has no retained message.</p>
  {/if}
{:catch error}
  <p class="notice warn" role="alert">{visible(messageOf(error))}</p>
{/await}
