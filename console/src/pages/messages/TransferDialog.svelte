<!-- @component Asks about a move, copy, export or deletion of messages, and shows its progress and result. -->
<script lang="ts">
  import { onMount, untrack } from 'svelte';
  import { live, messageOf, type Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { nameToType } from '../../lib/feedback.svelte';
  import { plural, visible } from '../../lib/format';
  import NameField from '../exchanges/NameField.svelte';
  import { Transfer, type Action, type Selection } from './transfer.svelte';
  import TransferStatus from './TransferStatus.svelte';

  let { action, selection, onclose }: { action: Action; selection: Selection; onclose: () => void } = $props();

  const VERBS = { move: 'Move', copy: 'Copy', export: 'Export', delete: 'Delete' };
  const CONDITIONS: Record<string, string> = {
    key: 'Routing key',
    contains: 'Payload text',
    header: 'Header',
    property: 'Property',
    size_min: 'Minimum bytes',
    cause: 'Dead-letter group',
  };

  const { vhost, name, conditions, id } = untrack(() => selection);
  const isFiltered = Object.keys(conditions).length > 0;
  const transfer = new Transfer({ vhost, name, conditions, id });
  const queue = live('/api/queues/{vhost}/{name}', () => ({ vhost, name, consumer_details: false }));

  let to = $state('');
  let typed = $state('');
  let failure = $state('');
  /** A deletion applies only to the messages that were counted. */
  let counted = $state.raw<{ start: Schema['TransferResult']; messages: number }>();
  let isCounting = $state(untrack(() => action === 'delete'));

  const messages = $derived(counted?.messages ?? (id ? 1 : isFiltered ? undefined : queue.data?.messages_ready));
  const what = $derived(
    messages === undefined ? (isFiltered ? 'the matches' : 'messages') : plural(messages, 'message'),
  );
  const mustType = $derived(counted && nameToType(name, counted.messages));

  async function countMessages(): Promise<void> {
    const start = await transfer.start('delete');
    const found = isFiltered || id ? await transfer.run('delete', start, { dry_run: true }) : undefined;
    if (found?.state === 'stopped') throw new Error(found.reason ?? 'Counting was stopped. Nothing was deleted.');
    const next = found?.counted ?? start.next;
    counted = { start: { ...start, next }, messages: found?.affected ?? start.remaining };
  }

  onMount(() => {
    if (action !== 'delete') return;
    countMessages()
      .catch((error: unknown) => (failure = messageOf(error)))
      .finally(() => ([transfer.progress, isCounting] = [undefined, false]));
  });

  async function submit(options: Schema['TransferRequest'] = {}): Promise<void> {
    if (action === 'export') return transfer.export();
    const fields = action === 'delete' ? { count: counted?.messages } : { to, ...options };
    const done = await transfer.run(action, counted?.start ?? (await transfer.start(action, fields)), fields);
    if (counted && done.state === 'done') done.skipped = Math.max(done.skipped, counted.messages - done.affected);
  }
</script>

<Dialog title="{VERBS[action]} {id ? `message ${id}` : 'the messages'} of {name}" {onclose}>
  {#if isFiltered}
    <Details items={Object.entries(conditions).map(([option, value]) => [CONDITIONS[option] ?? option, value])} />
  {/if}
  {#if failure}
    <p class="notice lost" role="alert">{visible(failure)}</p>
  {:else if transfer.progress}
    <TransferStatus {transfer} action={isCounting ? 'count' : action} {vhost} {to} {onclose} />
    {#if transfer.progress.cause === 'destination_transient'}
      <Form action="Move them anyway" danger onsubmit={() => submit({ allow_transient: true })} />
    {:else if transfer.progress.cause === 'destination_discards'}
      {#if action === 'copy' && transfer.progress.affected}<p>Copying again starts at the first message.</p>{/if}
      <Form
        action="{VERBS[action]}, although these or other messages may be lost"
        danger
        onsubmit={() => submit({ allow_discard: true })}
      />
    {/if}
  {:else if isCounting}
    <p class="empty" aria-busy="true">Counting…</p>
  {:else}
    <Form
      action="{VERBS[action]} {what}"
      danger={action === 'delete'}
      disabled={counted?.messages === 0 || (mustType !== undefined && typed !== mustType)}
      onsubmit={() => submit()}
      oncancel={onclose}
    >
      {#if action === 'delete'}
        <p>This destroys {what} without dead-lettering. It cannot be undone.</p>
        {#if mustType !== undefined}
          <Field label="Type {mustType} to confirm"><input class="mono" autocomplete="off" bind:value={typed} /></Field>
        {/if}
      {:else if action === 'export'}
        <p>
          The file has a line of JSON for each message, and the messages stay in the queue. Restore it with
          <code>menzil messages import</code>.
        </p>
      {:else}
        <NameField label="To queue" {vhost} kind="queues" bind:value={to} />
        <p>The messages keep their order and properties. If the destination becomes full, the {action} stops.</p>
      {/if}
      {#if !id}<p class="muted">Unacknowledged messages, and those that arrive later, are not included.</p>{/if}
    </Form>
  {/if}
</Dialog>
