<!-- @component The progress of a replay, and then its result. -->
<script lang="ts">
  import { count, plural, visible } from '../../lib/format';
  import type { Replay } from './replay.svelte';

  let { replay }: { replay: Replay } = $props();

  const progress = $derived(replay.progress);
  const stayed = (number: number): string => `${plural(number, 'message')} stayed here:`;
</script>

{#if progress && replay.isRunning}
  <div class="notice row">
    <progress aria-label="Replay" value={progress.tried} max={Math.max(progress.total, progress.tried)}></progress>
    <span>Replaying: {count(progress.replayed)} of {count(Math.max(progress.total, progress.tried))} moved</span>
    <button class="small end" disabled={progress.state === 'stopping'} onclick={() => replay.stop()}>Stop</button>
  </div>
{:else if progress}
  {const { replayed, unroutable, refused, denied, tried, to, state, error } = $derived(progress)}
  <div class={['notice', error ? 'lost' : replayed && replayed === tried ? 'ok' : 'warn']} role="status">
    <p>
      <b>
        {state === 'stopped' ? 'Stopped.' : ''}
        {#if !replayed}No message was moved.
        {:else}
          Moved {plural(replayed, 'message')} back {to === 'queue' ? 'to' : 'through'} the original {to}.
        {/if}
      </b>
      {#if !tried && !error}The messages are no longer ready in this queue.{/if}
    </p>
    {#if unroutable}
      <p>
        {stayed(unroutable)}
        {to === 'queue'
          ? 'the original queue no longer exists. Declare it again, or replay through the exchange.'
          : 'the original exchange routes them to no queue, or back to this one. Check its bindings.'}
      </p>
    {/if}
    {#if refused}<p>{stayed(refused)} the target queue or the disk is full. Try again when there is room.</p>{/if}
    {#if denied}<p>{stayed(denied)} you do not have permission to publish them.</p>{/if}
    {#if error}
      <p>{visible(error)} More messages may have moved. None is lost or duplicated, so you can replay again.</p>
    {/if}
  </div>
{/if}

<style>
  progress {
    accent-color: var(--in);
  }
</style>
