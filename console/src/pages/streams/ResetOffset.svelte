<!-- @component Moves the stored offset of a consumer, after showing what it will skip or repeat. -->
<script lang="ts">
  import { api, messageOf, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { count, plural, visible } from '../../lib/format';

  let { offset, onclose }: { offset: Schema['StreamOffset']; onclose: () => void } = $props();

  const PATH = '/api/queues/{vhost}/{name}/stream/offsets/{consumer}/reset';

  const target = $derived({ vhost: offset.vhost, name: offset.stream, consumer: offset.name });
  let kind = $state('first');
  let number = $state<number | null>(null);
  let date = $state('');
  let plan = $state.raw<Schema['OffsetReset']>();
  let failure = $state('');

  const position = $derived.by(() => {
    if (kind === 'offset') return number === null ? undefined : { offset: number };
    if (kind === 'time') return date ? { time: Math.max(0, Date.parse(date)) } : undefined;
    return { to: kind };
  });

  $effect(() => {
    [plan, failure] = [undefined, ''];
    if (!position) return;
    let isCurrent = true;
    api.post(PATH, { ...target, dry_run: true }, position).then(
      (found) => isCurrent && (plan = found),
      (error: unknown) => isCurrent && (failure = messageOf(error)),
    );
    return () => (isCurrent = false);
  });

  function effectOf({ skipped, repeated }: Schema['OffsetReset']): string {
    if (skipped) return `skips ${plural(skipped, 'message')} that it has not processed`;
    return repeated ? `repeats ${plural(repeated, 'message')}` : 'neither skips nor repeats a message';
  }

  /** Sends the offset that was shown, because the end of the stream moves. */
  async function reset(): Promise<void> {
    const done = await api.post(PATH, target, { offset: plan?.resume_offset, stream_id: plan?.stream_id });
    toast(`${offset.name} resumes at offset ${count(done.resume_offset)}, and ${effectOf(done)}.`);
    onclose();
  }
</script>

<Dialog title="Reset the offset of {offset.name}" {onclose}>
  <Form action="Reset offset" danger disabled={!plan} onsubmit={reset} oncancel={onclose}>
    <div class="fields">
      <Field label="Resume at">
        <select bind:value={kind}>
          <option value="first">The oldest message</option>
          <option value="last">The newest message or batch</option>
          <option value="next">The next new message</option>
          <option value="offset">An offset</option>
          <option value="time">A time</option>
        </select>
      </Field>
      {#if kind === 'offset'}
        <Field label="Offset"><input type="number" min="0" required bind:value={number} /></Field>
      {:else if kind === 'time'}
        <Field label="Time"><input type="datetime-local" step="1" required bind:value={date} /></Field>
      {/if}
    </div>
    <div class="stack" role="status">
      {#if plan}
        <p>
          When it next starts, the consumer resumes at offset {count(plan.resume_offset)} and <b>{effectOf(plan)}</b>.
        </p>
        {#each plan.warnings as warning (warning)}<p class="notice warn">{warning}</p>{/each}
      {:else if failure}<p class="notice warn">{visible(failure)}</p>{/if}
    </div>
  </Form>
</Dialog>
