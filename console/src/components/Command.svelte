<!-- @component A shell command with a button that copies it, within a sentence or as a block. -->
<script lang="ts">
  import { copy } from '../lib/download';
  import { visible } from '../lib/format';
  import Icon from './Icon.svelte';

  let { text, block = false }: { text: string; block?: boolean } = $props();

  /** What is copied is what is shown, so that no hidden character reaches a terminal. */
  const shown = $derived(visible(text));
</script>

<span class={{ block }}>
  <code dir="ltr">{shown}</code><button
    type="button"
    class="quiet"
    title="Copy the command"
    onclick={() => copy(shown)}
  >
    <Icon path="M9 9h11v11H9zM5 15H4V4h11v1" /><span class="unseen">Copy the command</span>
  </button>
</span>

<style>
  code {
    padding: 1px 4px;
    border-radius: 4px;
    background: var(--sunken);
    color: var(--text);
    white-space: pre-wrap;
  }

  button {
    position: relative;
    width: 24px;
    min-height: 24px;
    margin-block: -4px;
    padding: 0;
    color: var(--in);
    vertical-align: middle;
    user-select: none;
  }

  .block {
    display: flex;
    align-items: center;
    justify-content: space-between;
    gap: 8px;
    padding: 10px 8px;
    border-radius: 6px;
    background: var(--sunken);
  }

  .block button {
    flex: none;
  }
</style>
