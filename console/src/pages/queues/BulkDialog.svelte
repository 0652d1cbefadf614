<!-- @component Asks once, then purges or deletes the selected queues. Those that were not changed stay selected. -->
<script lang="ts">
  import { onMount } from 'svelte';
  import type { Schema } from '../../api';
  import { stream } from '../../api/stream.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import type { Selection } from '../../components/selection.svelte';
  import Table from '../../components/Table.svelte';
  import { nameToType, toast } from '../../lib/feedback.svelte';
  import { bytes, count, plural } from '../../lib/format';
  import { AUTO_DELETE_EXCHANGE_LOSS } from '../../lib/losses';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import { apply, examine, forEach, type Change, type Target } from './bulk';

  type Queue = Schema['Queue'];

  let { selection, change, onclose }: { selection: Selection<Queue>; change: Change; onclose: () => void } = $props();

  const closed = new AbortController();
  let targets = $state.raw<Target[]>();
  let progress = $state<{ done: number; total: number }>();
  let typed = $state('');

  const isPurge = $derived(change === 'Purge');
  const chosen = $derived(targets?.filter(({ obstacle }) => !obstacle) ?? []);
  const skipped = $derived((targets?.length ?? 0) - chosen.length);
  const sum = (of: (queue: Queue) => number): number => chosen.reduce((total, { queue }) => total + of(queue), 0);
  const messagesOf = (queue: Queue): number => (isPurge ? queue.messages_ready : queue.messages);
  const messages = $derived(sum(messagesOf));
  const size = $derived(bytes(sum((queue) => (isPurge ? queue.message_bytes_ready : queue.message_bytes))));
  const queues = $derived(plural(chosen.length, 'queue'));
  const mustType = $derived(nameToType(change.toLowerCase(), messages));

  async function inTurn<T>(all: T[], action: (one: T) => Promise<void>): Promise<void> {
    let done = 0;
    progress = { done, total: all.length };
    await forEach(all, closed.signal, async (one) => {
      await action(one);
      progress = { done: ++done, total: all.length };
    });
    progress = undefined;
  }

  onMount(() => {
    const [found, kind] = [[] as Target[], change];
    void inTurn(selection.rows, async (queue) => void found.push(await examine(queue, kind))).then(() => {
      const byName = (a: Target, b: Target): number => a.queue.name.localeCompare(b.queue.name);
      targets = found.sort((a, b) => Number(!a.obstacle) - Number(!b.obstacle) || byName(a, b));
    });
    return () => closed.abort();
  });

  async function run(): Promise<void> {
    // The dialog may close meanwhile, which ends its properties.
    const [all, kind, selected, verb] = [chosen, change, selection, isPurge ? 'Purged' : 'Deleted'];
    const failed: Target[] = [];
    let changed = 0;
    await inTurn(all, async (target) => {
      const failure = await apply(target, kind);
      if (failure !== undefined) return void failed.push({ ...target, failure });
      changed++;
      selected.set([target.queue], false);
    });
    stream.showChange();
    const part = `${verb} ${count(changed)} of ${plural(all.length, 'queue')}.`;
    if (closed.signal.aborted) return toast(part, changed < all.length ? 'error' : 'ok');
    if (failed.length) {
      targets = failed;
      throw new Error(`${part} The others are listed above.`);
    }
    toast(`${verb} ${plural(changed, 'queue')}.`);
    onclose();
  }
</script>

<Dialog title="{change} the selected queues?" {onclose}>
  <Form
    action={chosen.length ? `${change} ${queues}` : change}
    danger
    disabled={!chosen.length || (mustType !== undefined && typed !== mustType)}
    onsubmit={run}
    oncancel={onclose}
  >
    {#if targets}
      <p>
        {#if !chosen.length}
          None of them can be {isPurge ? 'purged' : 'deleted'}.
        {:else}
          {isPurge
            ? `This destroys ${plural(messages, 'ready message')} (${size}) in ${queues}. Unacknowledged messages, and those that arrive later, stay.`
            : `This destroys ${queues} with their bindings and ${plural(messages, 'message')} (${size}), and cancels ${plural(
                sum(({ consumers }) => consumers),
                'consumer',
              )}. Streams lose their stored offsets. ${AUTO_DELETE_EXCHANGE_LOSS}`}
          It cannot be undone.
          {#if skipped}<b>{plural(skipped, 'queue is', 'queues are')} skipped.</b>{/if}
        {/if}
      </p>
      <!-- svelte-ignore a11y_no_noninteractive_tabindex -->
      <div class="targets" role="group" aria-label="Queues to change" tabindex="0">
        <Table
          label="Queues to change"
          rows={targets}
          key={({ queue }) => `${queue.vhost} ${queue.name}`}
          columns={[
            { title: 'Name', as: 'name', value: ({ queue }) => queue.name },
            { title: 'Virtual host', as: 'name', value: ({ queue }) => queue.vhost, hidden: !showsVhosts() },
            { title: 'Messages', as: count, value: ({ queue }) => messagesOf(queue) },
            { title: 'Skipped because', value: (one) => one.obstacle, tone: () => 'warn', hidden: !skipped },
            { title: 'Failure', value: (one) => one.failure, tone: () => 'lost', hidden: !targets[0]?.failure },
          ]}
        />
      </div>
      {#if mustType !== undefined}
        <Field label="Type {mustType} to confirm"><input class="mono" autocomplete="off" bind:value={typed} /></Field>
      {/if}
    {/if}
    {#if progress}
      <label class="row muted">
        <progress value={progress.done} max={progress.total}></progress>
        {targets ? 'Changed' : 'Checked'}
        {count(progress.done)} of {plural(progress.total, 'queue')}
      </label>
    {/if}
  </Form>
</Dialog>

<style>
  .targets {
    max-height: 280px;
    overflow-y: auto;
  }
</style>
