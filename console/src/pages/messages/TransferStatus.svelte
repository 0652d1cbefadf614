<!-- @component The progress of a move, copy, export or deletion, and then its result. -->
<script lang="ts">
  import Name from '../../components/Name.svelte';
  import { count, plural, visible } from '../../lib/format';
  import { to as link } from '../../lib/route.svelte';
  import MissedTargets from './MissedTargets.svelte';
  import type { Action, Transfer } from './transfer.svelte';

  interface Props {
    transfer: Transfer;
    action: Action | 'count';
    vhost: string;
    /** The destination queue, if there is one. */
    to: string;
    onclose: () => void;
  }

  let { transfer, action, vhost, to, onclose }: Props = $props();

  const DONE = { move: 'Moved', copy: 'Copied', export: 'Exported', delete: 'Deleted', count: 'Found' };

  const progress = $derived(transfer.progress);
  const sentence = (text: string): string => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
</script>

{#if progress && transfer.isRunning}
  {const { affected, scanned, total, state } = $derived(progress)}
  {#if total === undefined}<progress aria-label="Progress"></progress>
  {:else}<progress aria-label="Progress" value={scanned} max={Math.max(total, scanned, 1)}></progress>{/if}
  <div class="row">
    <span>{DONE[action]} {count(affected)} {total === undefined ? 'so far' : `of ${count(total)}`}</span>
    <button class="end" aria-disabled={state === 'stopping'} onclick={() => transfer.stop()}>Stop</button>
  </div>
{:else if progress}
  {const { affected, skipped, unacknowledged, state, reason } = $derived(progress)}
  <div class={['notice', state === 'done' && !skipped && !progress.incomplete ? 'ok' : 'warn']} role="status">
    <p>
      <b>
        {state === 'stopped' ? 'Stopped.' : ''}
        {#if state === 'stopped' && action === 'export'}No file was saved.
        {:else if to}{DONE[action]} {plural(affected, 'message')} to <Name text={to} href={link.queue(vhost, to)} />.
        {:else}{DONE[action]} {plural(affected, 'message')}.{/if}
      </b>
    </p>
    {#if reason}<p>{visible(sentence(reason))}</p>{/if}
    <MissedTargets missed={progress} />
    {#if skipped}<p>Not included: {plural(skipped, 'message')} no longer ready, expired or unreadable.</p>{/if}
    {#if unacknowledged}
      <p>Not included: {plural(unacknowledged, 'unacknowledged message')}.</p>
      <p>That number includes messages that wait for a retry or a dead-letter target.</p>
    {/if}
  </div>
  <div class="row"><button onclick={onclose} {@attach (button) => button.focus()}>Close</button></div>
{/if}

<style>
  progress {
    width: 100%;
    accent-color: var(--in);
  }

  p {
    overflow-wrap: anywhere;
  }
</style>
