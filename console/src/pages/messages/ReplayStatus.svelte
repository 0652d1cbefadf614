<!-- @component The progress of a replay, and then its result. -->
<script lang="ts">
  import { count, plural, visible } from '../../lib/format';
  import MissedTargets from './MissedTargets.svelte';
  import type { Replay } from './replay.svelte';

  let { replay }: { replay: Replay } = $props();

  const OPTIONS = {
    allow_transient: 'Replay, although a restart may lose them',
    allow_full: 'Replay, although full targets miss or discard messages',
    allow_discard: 'Replay, although these or other messages may be lost',
  };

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
  {const { replayed, unroutable, refused, refusals, allow, denied, tried, to, state, error } = $derived(progress)}
  <div
    class={[
      'notice',
      error ? 'lost' : replayed && replayed === tried && !progress.missing && !progress.incomplete ? 'ok' : 'warn',
    ]}
    role="status"
  >
    <p>
      <b>
        {state === 'stopped' ? 'Stopped.' : ''}
        {#if error}{replayed ? `Moved at least ${plural(replayed, 'message')}.` : 'Some messages may have moved.'}
        {:else if !replayed}No message was moved.
        {:else}
          Moved {plural(replayed, 'message')} back {to === 'queue' ? 'to' : 'through'} the original {to}.
        {/if}
      </b>
      {#if !tried && !error}The messages are no longer ready in this queue.{/if}
    </p>
    {#if progress.missing}<p>Not included: {plural(progress.missing, 'message')} no longer ready.</p>{/if}
    <MissedTargets missed={progress} />
    {#if unroutable}
      <p>
        {stayed(unroutable)}
        {to === 'queue'
          ? 'the original queue no longer exists. Declare it again, or replay through the exchange.'
          : 'the original exchange routes them to no queue, or back to this one. Check its bindings.'}
      </p>
    {/if}
    {#if refused}
      <p>{stayed(refused)} a target or the disk would not keep them.</p>
      <ul>
        {#each new Set(refusals.map((one) => one.reason)) as reason (reason)}<li>{visible(reason)}</li>{/each}
      </ul>
      <div class="row">
        {#each Object.entries(OPTIONS) as [option, label] (option)}
          {#if refusals.some((one) => one.option === option)}
            <button class="small" onclick={() => allow(option)}>{label}</button>
          {/if}
        {/each}
      </div>
    {/if}
    {#if denied}<p>
        {stayed(denied)} you do not have permission to publish them, or they name an internal exchange. Another user's user_id
        needs the impersonator tag.
      </p>{/if}
    {#if error}
      <p>The last batch failed: {visible(error)}</p>
      <p>No message is lost or duplicated, so you can replay again.</p>
    {/if}
  </div>
{/if}

<style>
  progress {
    accent-color: var(--in);
  }
</style>
