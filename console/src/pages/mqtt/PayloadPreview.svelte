<!-- @component The start of an MQTT payload, for a list. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import { visible } from '../../lib/format';

  let { message }: { message: { content?: Schema['RetainedContent'] | null; payload_bytes: number } } = $props();

  const SHOWN_MAX = 64;

  const start = $derived(message.content?.payload.slice(0, SHOWN_MAX) ?? '');
  const isCut = $derived(new TextEncoder().encode(start).length < message.payload_bytes);
</script>

{#if !message.content}<span class="muted">no read permission</span>
{:else if message.content.payload_encoding === 'base64'}<span class="muted">binary</span>
{:else if !message.payload_bytes}<span class="muted">empty</span>
{:else}<bdi class="mono">{visible(start)}{isCut ? '…' : ''}</bdi>{/if}

<style>
  bdi.mono {
    max-width: 68ch;
    overflow-wrap: anywhere;
  }
</style>
