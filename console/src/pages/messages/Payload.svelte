<!-- @component The start of a message's body as JSON, text or hex. -->
<script lang="ts">
  import { MediaQuery } from 'svelte/reactivity';
  import { copy } from '../../lib/download';
  import { bytes as size, visible } from '../../lib/format';
  import Json from './Json.svelte';
  import { bytesOf, hex, hexDump, indented, SHOWN_BYTES_MAX, textOf, type Message } from './payload';

  let { message, ondownload }: { message: Message; ondownload: () => void } = $props();

  const isNarrow = new MediaQuery('max-width: 760px');
  const bytes = $derived(bytesOf(message, SHOWN_BYTES_MAX));
  const isCut = $derived(bytes.length < message.payload_bytes);
  const text = $derived(textOf(bytes, isCut));
  const json = $derived(text && indented(text, isCut));
  const views = $derived(json ? ['JSON', 'Text', 'Hex'] : text === undefined ? ['Hex', 'Text'] : ['Text', 'Hex']);
  let chosen = $state('');
  const view = $derived(views.includes(chosen) ? chosen : views[0]);
  const shown = $derived.by(() => {
    if (view === 'Hex') return hexDump(bytes, isNarrow.current ? 8 : 16);
    return visible(text ?? new TextDecoder().decode(bytes), true);
  });
</script>

<div class="row">
  <h3>Payload</h3>
  <span class="muted">{size(message.payload_bytes)}{text === undefined ? ', not UTF-8' : ''}</span>
  {#if message.payload_bytes}
    <div class="row end">
      <div class="views" role="group" aria-label="Show payload as">
        {#each views as one (one)}
          <button class="small" aria-pressed={one === view} onclick={() => (chosen = one)}>{one}</button>
        {/each}
      </div>
      {#if !isCut}<button class="small" onclick={() => copy(view === 'Hex' ? hex(bytes) : (text ?? shown))}>
          Copy
        </button>{/if}
      <button class="small" onclick={ondownload}>Download</button>
    </div>
  {/if}
</div>
{#if message.payload_bytes}
  <!-- svelte-ignore a11y_no_noninteractive_tabindex -->
  <pre
    class={{ hex: view === 'Hex' }}
    role="group"
    aria-label="Payload"
    tabindex="0"
    dir="ltr">{#if view === 'JSON'}<Json text={text ?? ''} {isCut} />{:else}{shown}{/if}</pre>
{/if}
{#if isCut}<p class="muted small">
    Showing the first {size(bytes.length)}. Download the payload to see all of it.
  </p>{/if}

<style>
  pre {
    max-height: 360px;
    overflow: auto;
  }

  .hex {
    font-size: 12px;
    white-space: pre;
  }

  .views {
    display: flex;
  }

  .views button:not(:first-child) {
    margin-left: -1px;
    border-start-start-radius: 0;
    border-end-start-radius: 0;
  }

  .views button:not(:last-child) {
    border-start-end-radius: 0;
    border-end-end-radius: 0;
  }

  [aria-pressed='true'] {
    background: var(--sunken);
    color: var(--in);
    font-weight: 700;
  }
</style>
