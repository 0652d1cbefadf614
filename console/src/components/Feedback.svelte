<!-- @component Shows the current confirmation and notice of `lib/feedback`. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { carryOut, feedback, secondQuestion, toast } from '../lib/feedback.svelte';
  import { visible } from '../lib/format';
  import { route } from '../lib/route.svelte';
  import Dialog from './Dialog.svelte';
  import Field from './Field.svelte';
  import Form from './Form.svelte';

  let typed = $state('');

  function close(): void {
    [feedback.confirmation, typed] = [undefined, ''];
  }

  async function submit(): Promise<void> {
    const asked = feedback.confirmation;
    if (!asked) return;
    const second = await secondQuestion(asked);
    // The user may have cancelled while the number was read.
    if (feedback.confirmation !== asked) return;
    const next = second ?? (await carryOut(asked));
    // The user may have left this question, and opened another one.
    if (feedback.confirmation && feedback.confirmation !== asked) {
      if (next) toast(`The action "${asked.action}" was not completed. Repeat it to see why.`, 'error');
      return;
    }
    if (!next) return close();
    feedback.confirmation = next;
    typed = '';
  }

  $effect(() => {
    void route.path;
    if (untrack(() => feedback.toast?.tone) === 'error') feedback.toast = undefined;
  });
</script>

<svelte:window onhashchange={close} />

{#if feedback.confirmation}
  {const { title, text, action, mustType } = $derived(feedback.confirmation)}
  <Dialog {title} onclose={close}>
    <Form {action} danger disabled={mustType !== undefined && typed !== mustType} onsubmit={submit} oncancel={close}>
      <p>{visible(text)}</p>
      {#if mustType !== undefined}
        <Field label="Type {mustType} to confirm"><input class="mono" autocomplete="off" bind:value={typed} /></Field>
      {/if}
    </Form>
  </Dialog>
{/if}

<div role="status">
  {#if feedback.toast}
    <div class="toast notice {feedback.toast.tone === 'ok' ? 'ok' : 'lost'}">
      <span>{visible(feedback.toast.text)}</span>
      <button class="small quiet" aria-label="Dismiss" onclick={() => (feedback.toast = undefined)}>✕</button>
    </div>
  {/if}
</div>

<style>
  p {
    overflow-wrap: anywhere;
  }

  .toast {
    position: fixed;
    z-index: 3;
    right: 16px;
    bottom: 16px;
    display: flex;
    align-items: center;
    gap: 12px;
    max-width: min(520px, 100vw - 32px);
    box-shadow: 0 6px 24px #0003;
  }
</style>
