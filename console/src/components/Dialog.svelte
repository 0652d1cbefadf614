<!-- @component A modal dialog that is open for as long as it is rendered. Without `onclose` it cannot be dismissed. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { visible } from '../lib/format';

  interface Props {
    title: string;
    /** Makes room for two columns. */
    wide?: boolean;
    onclose?: () => void;
    children: Snippet;
  }

  let { title, wide = false, onclose, children }: Props = $props();

  const id = $props.id();

  let hasTyped = false;
  let isWarned = $state(false);

  /** The first Escape does not discard typed text. */
  function oncancel(event: Event): void {
    if (!onclose || !hasTyped || isWarned) return;
    event.preventDefault();
    isWarned = true;
  }

  function oninput({ target }: Event): void {
    hasTyped ||= target instanceof Element && target.closest('form') !== null;
    isWarned = false;
  }

  function modal(dialog: HTMLDialogElement): () => void {
    const opener = document.activeElement;
    dialog.showModal();
    dialog.querySelector<HTMLElement>('input, textarea')?.focus();
    return () => queueMicrotask(() => opener instanceof HTMLElement && opener.focus());
  }
</script>

<dialog
  class={{ wide }}
  aria-labelledby={id}
  {@attach modal}
  {oncancel}
  {oninput}
  onsubmit={() => (hasTyped = false)}
  onclose={(event) => (onclose ? onclose() : event.currentTarget.showModal())}
>
  <div class="stack">
    <header>
      <h2 {id}>{visible(title)}</h2>
      {#if onclose}<button class="quiet small" type="button" aria-label="Close dialog" onclick={onclose}>✕</button>{/if}
    </header>
    {#if isWarned}<p class="notice warn" role="alert">Press Escape again to discard what you typed.</p>{/if}
    {@render children()}
  </div>
</dialog>

<style>
  header {
    display: flex;
    align-items: start;
    justify-content: space-between;
    gap: 8px;
  }

  h2 {
    font-size: 16px;
    line-height: 24px;
    overflow-wrap: anywhere;
  }
</style>
