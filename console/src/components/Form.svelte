<!-- @component A form that shows the error of `onsubmit` and keeps what was typed. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { messageOf } from '../api/http';
  import { visible } from '../lib/format';

  interface Props {
    /** The submit button's label. */
    action: string;
    onsubmit: () => Promise<unknown>;
    oncancel?: () => void;
    danger?: boolean;
    disabled?: boolean;
    children?: Snippet;
  }

  let { action, onsubmit, oncancel, danger = false, disabled = false, children }: Props = $props();

  let error = $state('');
  let isBusy = $state(false);

  async function submit(event: SubmitEvent): Promise<void> {
    event.preventDefault();
    if (isBusy) return;
    [isBusy, error] = [true, ''];
    try {
      await onsubmit();
    } catch (failure) {
      error = messageOf(failure);
    } finally {
      isBusy = false;
    }
  }

  /** A browser drops the letters that are typed into a number field, so "1GB" would be saved as 1. */
  function refuseUnits({ target, data, inputType }: InputEvent): void {
    if (!(target instanceof HTMLInputElement) || target.type !== 'number') return;
    if (data && /[^\d\s.,+\-e]/i.test(data)) {
      target.setCustomValidity('Delete the value, and enter a number without a unit, such as 1000000.');
    } else if (inputType.startsWith('delete') || target.value === '') {
      target.setCustomValidity('');
    }
  }
</script>

<form class="stack" onsubmit={submit} onbeforeinput={refuseUnits} oninput={() => (error = '')} aria-busy={isBusy}>
  {@render children?.()}
  {#if error}<p class="notice lost" role="alert" {@attach (notice) => void notice.scrollIntoView({ block: 'nearest' })}>
      {visible(error, true)}
    </p>{/if}
  <div class="row buttons">
    <button class={['primary', { danger }]} {disabled} aria-disabled={isBusy}>{action}{isBusy ? '…' : ''}</button>
    {#if oncancel}<button type="button" onclick={oncancel}>Cancel</button>{/if}
  </div>
</form>

<style>
  /* The buttons stay in view while a long dialog scrolls. */
  :global(dialog) .buttons {
    position: sticky;
    bottom: -20px;
    margin-block: -10px -20px;
    padding-block: 10px 20px;
    background: var(--surface);
  }
</style>
