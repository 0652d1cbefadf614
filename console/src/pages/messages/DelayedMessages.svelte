<!-- @component The delayed messages of one exchange, in the order they are due. -->
<script lang="ts">
  import { api, live, rights, session, type Schema } from '../../api';
  import Loaded from '../../components/Loaded.svelte';
  import Name from '../../components/Name.svelte';
  import Table from '../../components/Table.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { bytes, count, duration, plural, time } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import BacklogMessage from './BacklogMessage.svelte';

  type Delay = Schema['DelayedMessage'];

  let { vhost, exchange }: { vhost: string; exchange: string } = $props();

  const page = live('/api/delays/{vhost}', () => ({ vhost, exchange, limit: 50, after: route.get('after') }));
  const may = rights(() => ({ vhost, exchange }));
  const mayCancel = $derived(may.write || may.configure || session.has('administrator'));
  const read = (options: object): Promise<Schema['BacklogPage']> =>
    api.get('/api/delays/{vhost}/{exchange}/messages', { vhost, exchange, ...options });
  let shown = $state<string>();

  function cancel(delays: Delay[]): void {
    const what = plural(delays.length, 'delayed message');
    const size = bytes(delays.reduce((sum, delay) => sum + delay.body_bytes, 0));
    confirm({
      title: `Cancel ${what}?`,
      text: `This destroys ${what} (${size}) in ${exchange} before delivery. It cannot be undone.`,
      action: `Destroy ${plural(delays.length, 'message')}`,
      run: async () => {
        const ids = delays.map(({ id }) => id);
        const { cancelled, absent } = await api.post(
          '/api/delays/{vhost}/{exchange}/cancel',
          { vhost, exchange },
          { ids },
        );
        const late = absent.length ? ` ${count(absent.length)} had already left the exchange.` : '';
        toast(`Cancelled ${plural(cancelled.length, 'message')}.${late}`);
      },
    });
  }
</script>

{#snippet dueIn({ refused, due_in_ms }: Delay)}
  {#if refused}<span class="badge warn">Overdue: a queue is full</span>{:else}{duration(due_in_ms)}{/if}
{/snippet}

{#snippet button(delay: Delay)}
  <button aria-label="View message {delay.id}" onclick={() => (shown = delay.id)}>View</button>
  {#if mayCancel}
    <button class="danger" aria-label="Cancel message {delay.id}" onclick={() => cancel([delay])}>Cancel</button>
  {/if}
{/snippet}

<section class="card">
  <div class="row">
    <h2>Waiting in <Name text={exchange} href={to.exchange(vhost, exchange)} /></h2>
    {#if page.data}
      {const { delays, next, waiting } = $derived(page.data)}
      <div class="row end">
        {#if waiting > delays.length}<span class="muted">{count(delays.length)} of {count(waiting)}</span>{/if}
        {#if route.get('after')}<a class="button small" href={route.with({ after: undefined })}>First</a>{/if}
        {#if next}<a class="button small" href={route.with({ after: next })}>Next</a>{/if}
        {#if mayCancel && delays.length > 1}
          <button class="small danger" onclick={() => cancel(delays)}>Cancel these {delays.length}</button>
        {/if}
      </div>
    {/if}
  </div>
  <Loaded of={page} what="exchange">
    {#snippet children({ delays })}
      <Table
        label="Delayed messages"
        rows={delays}
        key={({ id }) => id}
        columns={[
          { title: 'Routing key', as: 'name', value: (delay) => delay.routing_key ?? '(unknown)' },
          { title: 'Due in', cell: dueIn },
          { title: 'Due at', value: (delay) => time(Date.parse(delay.due_at)) },
          { title: 'Size', as: bytes, value: (delay) => delay.body_bytes },
          { title: '', cell: button },
        ]}
        empty="No messages are waiting."
      />
    {/snippet}
  </Loaded>
</section>
{#if shown}<BacklogMessage {vhost} id={shown} {read} onclose={() => (shown = undefined)} />{/if}
