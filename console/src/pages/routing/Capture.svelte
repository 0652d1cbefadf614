<!-- @component The state of an exchange's capture, with buttons to start, replay and stop it. -->
<script lang="ts">
  import { api, rights, type Schema } from '../../api';
  import Name from '../../components/Name.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { plural, rate, visible } from '../../lib/format';
  import { to } from '../../lib/route.svelte';

  interface Props {
    summary: Schema['UnroutableSummary'];
    /** The user's permissions on the exchange. */
    may: ReturnType<typeof rights>;
  }

  let { summary, may }: Props = $props();

  const { vhost, name, capture } = $derived(summary);
  const onQueue = rights(() => ({ vhost, queue: capture.queue }));
  const mayCapture = $derived(may.policies && may.read && onQueue.configure && onQueue.write && onQueue.read);
  let isReplaying = $state(false);

  const start = () =>
    attempt(() => api.put('/api/exchanges/{vhost}/{name}/capture', { vhost, name }), 'Capture started.');

  function stop(): void {
    confirm({
      title: `Stop capturing ${name}?`,
      text: `Unroutable messages will be dropped or returned again. ${capture.messages ? `The queue keeps its ${plural(capture.messages, 'message')}.` : 'The queue is deleted if it is still empty.'}`,
      action: 'Stop capture',
      run: () => api.delete('/api/exchanges/{vhost}/{name}/capture', { vhost, name }),
    });
  }

  async function replay(): Promise<void> {
    if (isReplaying) return;
    isReplaying = true;
    await attempt(async () => {
      const done = await api.post('/api/queues/{vhost}/{name}/replay', { vhost, name: capture.queue }, {});
      const reasons = [
        done.unroutable && `Still unroutable: ${plural(done.unroutable, 'message')}; add a binding for their keys.`,
        done.refused &&
          `Refused, because a target or the disk would not keep them: ${plural(done.refused, 'message')}.`,
        done.missing && `No longer ready: ${plural(done.missing, 'message')}.`,
        done.denied &&
          `Not permitted: ${plural(done.denied, 'message')}. A replay needs write permission on the exchange, and another user's user_id needs the impersonator tag.`,
        done.incomplete && `${plural(done.incomplete, 'message')} may have missed a target, or made it discard others.`,
        ...(done.left_out ?? []).map(
          ({ target, missed }) => `This affects ${target}: up to ${plural(missed, 'message')}.`,
        ),
      ].filter(Boolean);
      toast([`Replayed ${plural(done.replayed, 'message')}.`, ...reasons].join(' '), reasons.length ? 'error' : 'ok');
    });
    isReplaying = false;
  }
</script>

<section class={['notice', 'row', summary.dropped_rate ? 'lost' : capture.active && 'in']} aria-label="Capture">
  <div class="text">
    <h2>
      {#if summary.dropped_rate && !capture.active}Messages are being dropped at {rate(summary.dropped_rate)}
      {:else}Capture is {capture.active ? 'on' : 'off'}{/if}
    </h2>
    {#if capture.active || capture.messages}
      <p>
        Queue <Name text={capture.queue} href={to.queue(vhost, capture.queue, { tab: 'messages' })} /> holds
        {plural(capture.messages, 'message')}. Each is replayed once, so add all missing bindings first.
      </p>
    {/if}
    {#if capture.obstacle}
      <p>A capture is not possible: {visible(capture.obstacle)}.</p>
    {:else if !capture.active}
      <p>
        A capture keeps unroutable messages for 24 hours (the last 100,000, up to 1 GiB), so that you can replay them.
        Mandatory messages are then captured instead of returned.
        {#if !mayCapture}It needs the policymaker tag and all permissions on <Name text={capture.queue} />.{/if}
      </p>
    {/if}
  </div>
  {#if mayCapture && !capture.active && !capture.obstacle}<button class="primary" onclick={start}>Capture</button>{/if}
  {#if capture.messages && onQueue.read && may.write}
    <button class={{ primary: capture.active }} aria-disabled={isReplaying} onclick={replay}>
      {isReplaying ? 'Replaying…' : 'Replay'}
    </button>
  {/if}
  {#if mayCapture && capture.active}<button onclick={stop}>Stop capture</button>{/if}
</section>

<style>
  section {
    color: var(--text);
  }

  .text {
    flex: 1 1 360px;
    min-width: 0;
  }
</style>
