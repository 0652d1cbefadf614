<!-- @component The JSON of one document or row. -->
<script lang="ts">
  import Dialog from '../../components/Dialog.svelte';
  import { copy, download } from '../../lib/download';
  import Json from '../messages/Json.svelte';
  import { indented, SHOWN_BYTES_MAX } from '../messages/payload';

  let { title, json, onclose }: { title: string; json: string; onclose: () => void } = $props();

  const isCut = $derived(json.length > SHOWN_BYTES_MAX);
</script>

<Dialog {title} {onclose}>
  <!-- svelte-ignore a11y_no_noninteractive_tabindex -->
  <pre role="group" aria-label="JSON" tabindex="0" dir="ltr"><Json
      text={json.slice(0, SHOWN_BYTES_MAX)}
      {isCut}
    /></pre>
  {#if isCut}<p class="muted small">Only the start is shown. Download it to see all of it.</p>{/if}
  <div class="row">
    {#if !isCut}<button onclick={() => copy(indented(json) ?? json)}>Copy</button>{/if}
    <button onclick={() => download(`${title.toLowerCase()}.json`, json)}>Download</button>
  </div>
</Dialog>

<style>
  pre {
    max-height: 60dvh;
    overflow: auto;
  }
</style>
