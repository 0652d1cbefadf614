<script lang="ts">
  import { api, live, rights, type Schema } from '../../api';
  import { stream } from '../../api/stream.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { ageFigure } from '../../lib/age';
  import { attempt, confirm, nameToType, toast } from '../../lib/feedback.svelte';
  import { bytes, count, duration, growth, plural, rateOf, visibleName } from '../../lib/format';
  import { samples } from '../../lib/history';
  import { AUTO_DELETE_EXCHANGE_LOSS } from '../../lib/losses';
  import { href, route } from '../../lib/route.svelte';
  import QueueConsumers from '../clients/QueueConsumers.svelte';
  import QueueBindings from '../exchanges/QueueBindings.svelte';
  import Messages from '../messages/Messages.svelte';
  import PublishForm from '../messages/PublishForm.svelte';
  import Readable from '../messages/Readable.svelte';
  import StreamMessages from '../messages/StreamMessages.svelte';
  import TransferDialog from '../messages/TransferDialog.svelte';
  import { streamLag } from '../streams/lag.svelte';
  import TraceButton from '../traces/TraceButton.svelte';
  import Features from './Features.svelte';
  import { preparePurge } from './purge';
  import QueueFindings from './QueueFindings.svelte';
  import QueueOverview from './QueueOverview.svelte';
  import StreamReaders from './StreamReaders.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();

  const queue = live('/api/queues/{vhost}/{name}', () => ({
    vhost,
    name,
    consumer_details: false,
    ...samples('lengths', 'msg_rates'),
  }));
  const may = rights(() => ({ vhost, queue: name }));
  const mayPublish = rights(() => ({ vhost, exchange: '' }));
  const isStream = $derived(queue.data?.type === 'stream');
  const lag = streamLag(() => (isStream ? { vhost, name } : undefined));
  const mayMove = $derived(may.read && mayPublish.write && !isStream && !queue.data?.exclusive);
  let isPublishing = $state(false);
  let isMoving = $state(false);

  /** The question gives the numbers of this moment, even while updates are paused. */
  const current = (): Promise<Schema['Queue']> => api.get('/api/queues/{vhost}/{name}', { vhost, name });

  async function purge(): Promise<void> {
    const { message_bytes_ready } = await current();
    const { messages: ready, run } = await preparePurge(vhost, name);
    confirm({
      title: `Purge ${visibleName(name)}?`,
      text: `This destroys ${plural(ready, 'ready message')} (${bytes(message_bytes_ready)}). Unacknowledged messages, and those that arrive later, stay. It cannot be undone.`,
      action: `Purge ${plural(ready, 'message')}`,
      mustType: nameToType(name, ready),
      run: async () => {
        await run();
        stream.showChange();
        toast(`Purged ${name}.`);
      },
    });
  }

  async function pause(): Promise<void> {
    const warnings = (await current()).pause_warnings ?? [];
    confirm({
      title: `Pause ${visibleName(name)}?`,
      text: ['Consumers get no messages until you resume the queue. Publishing continues.', ...warnings].join(' '),
      action: 'Pause queue',
      run: async () => {
        await api.put('/api/queues/{vhost}/{name}/pause', { vhost, name });
        toast(`Paused ${name}.`);
      },
    });
  }

  async function resume(): Promise<void> {
    await api.put('/api/queues/{vhost}/{name}/resume', { vhost, name });
    toast(`Resumed ${name}.`);
  }

  async function remove(): Promise<void> {
    const { messages, message_bytes, consumers } = await current();
    confirm({
      title: `Delete ${visibleName(name)}?`,
      text: `This destroys the queue, its bindings and ${plural(messages, 'message')} (${bytes(message_bytes)}), and cancels ${plural(consumers, 'consumer')}.${isStream ? ' Its stored offsets are deleted.' : ''} ${AUTO_DELETE_EXCHANGE_LOSS} It cannot be undone.`,
      action: 'Delete queue',
      mustType: nameToType(name, messages),
      counted: { noun: 'message', shown: messages, current: async () => (await current()).messages },
      run: async (bound) => {
        await api.delete('/api/queues/{vhost}/{name}', { vhost, name, ...bound });
        toast(`Deleted ${name}.`);
        route.go(href(['queues']));
      },
    });
  }

  function limitNote({ state, limited_by }: Schema['Queue']): string | undefined {
    if (state === 'paused') return 'paused';
    return limited_by ? `limited by ${limited_by}` : undefined;
  }

  function trend({ messages, growth_rate }: Schema['Queue']): string | undefined {
    const change = growth_rate ?? 0;
    return change < 0 && messages ? `empty in ${duration((messages / -change) * 1000)}` : undefined;
  }
</script>

<Page title={name} parent={{ title: 'Queues', href: href(['queues']) }}>
  {#snippet badges()}{#if queue.data}<Features queue={queue.data} />{/if}{/snippet}
  {#snippet actions()}
    {#if queue.data && !queue.error}
      {#if mayPublish.write}<button onclick={() => (isPublishing = true)}>Publish message</button>{/if}
      {#if may.read}<TraceButton {vhost} kind="queue" {name} />{/if}
      {#if mayMove}<button onclick={() => (isMoving = true)}>Move messages</button>{/if}
      {#if may.configure && !queue.data.exclusive && !isStream}
        {const isPaused = $derived(queue.data.state === 'paused')}
        <button onclick={() => attempt(isPaused ? resume : pause)}>{isPaused ? 'Resume' : 'Pause'} deliveries</button>
      {/if}
      {#if may.read && !queue.data.exclusive && !isStream}<button class="danger" onclick={() => attempt(purge)}>
          Purge
        </button>{/if}
      {#if may.configure && !queue.data.exclusive}<button class="danger" onclick={() => attempt(remove)}>
          Delete
        </button>{/if}
    {/if}
  {/snippet}
  <Loaded of={queue} what="queue">
    {#snippet children(queue)}
      {const change = $derived(queue.growth_rate ?? 0)}
      <QueueFindings {vhost} {name} />
      <Figures
        figures={[
          {
            label: isStream ? 'Retained' : 'Ready',
            value: count(queue.messages_ready),
            note: bytes(queue.message_bytes_ready),
          },
          isStream
            ? { label: 'Largest lag', value: lag.largest }
            : { label: 'Unacked', value: count(queue.messages_unacknowledged) },
          ...(isStream ? [] : [ageFigure(queue)]),
          {
            label: 'Growth',
            value: typeof queue.growth_rate === 'number' ? growth(change) : 'Unknown',
            tone: change > 0 && !isStream && 'warn',
            note: trend(queue),
          },
          { label: 'Incoming', value: rateOf(queue.message_stats, 'publish') },
          {
            label: 'Deliver',
            value: rateOf(queue.message_stats, 'deliver_get'),
            tone: !!limitNote(queue) && 'warn',
            note: limitNote(queue),
          },
          { label: 'Consumers', value: count(queue.consumers) },
        ]}
      />
      <Tabs
        tabs={[
          { id: 'overview', title: 'Overview' },
          { id: 'messages', title: 'Messages', hidden: !may.read },
          { id: 'consumers', title: 'Consumers', count: queue.consumers },
          { id: 'bindings', title: 'Bindings' },
        ]}
      >
        {#snippet children(tab)}
          {#if tab === 'messages'}<Readable of={{ vhost, queue: name }}>
              {#if isStream}<StreamMessages {vhost} {name} end={queue.next_offset ?? 0} />{:else}<Messages
                  {vhost}
                  {name}
                />{/if}
            </Readable>
          {:else if tab === 'consumers' && isStream}<StreamReaders {vhost} {name} stream={lag.status} />
          {:else if tab === 'consumers'}<QueueConsumers {vhost} {name} />
          {:else if tab === 'bindings'}<QueueBindings {vhost} {name} />
          {:else}<QueueOverview {queue} />{/if}
        {/snippet}
      </Tabs>
    {/snippet}
  </Loaded>
</Page>
{#if isMoving}
  <TransferDialog action="move" selection={{ vhost, name, conditions: {} }} onclose={() => (isMoving = false)} />
{/if}
{#if isPublishing}
  <Dialog title="Publish a message to {name}" onclose={() => (isPublishing = false)}>
    <PublishForm {vhost} exchange="" routingKey={name} />
  </Dialog>
{/if}
