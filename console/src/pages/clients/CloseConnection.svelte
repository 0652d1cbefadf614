<!-- @component Asks before closing a connection, or all connections of its user. -->
<script lang="ts">
  import { api, live, type Page, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import Name from '../../components/Name.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { count, plural } from '../../lib/format';
  import { DISCONNECT_LOSS } from '../../lib/losses';
  import { href, route } from '../../lib/route.svelte';
  import { peerOf } from './clients';

  let { connection, onclose }: { connection: Schema['Connection']; onclose: () => void } = $props();

  const { name, user } = $derived(connection);
  const ofUser = live('/api/connections/username/{user}', () => ({ user, page: 1, page_size: 1, columns: 'name' }));
  const total = $derived((ofUser.data as Page<unknown> | undefined)?.total_count ?? 1);
  const channels = live('/api/connections/{name}/channels', () => ({
    name,
    page: 1,
    page_size: 500,
    sort: 'messages_unacknowledged',
    sort_reverse: true,
    columns: 'messages_unacknowledged',
  }));
  const unacked = $derived(
    (channels.data as Page<Schema['Channel']> | undefined)?.items.reduce(
      (sum, one) => sum + one.messages_unacknowledged,
      0,
    ),
  );
  let reason = $state('');
  let closesAll = $state(false);

  async function close(): Promise<void> {
    // A header holds bytes, which the server reads as UTF-8.
    const utf8 = new TextEncoder().encode(reason.replace(/\p{Cc}/gu, ' ').trim());
    const headers = utf8.length ? { 'X-Reason': String.fromCharCode(...utf8) } : undefined;
    const closed = closesAll ? total : 1;
    if (closesAll) await api.delete('/api/connections/username/{user}', { user }, undefined, headers);
    else await api.delete('/api/connections/{name}', { name }, undefined, headers);
    toast(`Closed ${plural(closed, 'connection')}.`);
    route.go(href(['connections']));
  }
</script>

<Dialog title="Close {connection.client_name ?? peerOf(name)}?" {onclose}>
  <Form action="Close {plural(closesAll ? total : 1, 'connection')}" danger onsubmit={close} oncancel={onclose}>
    <p>
      {#if closesAll}
        Their unacknowledged messages are requeued.
      {:else if /AMQP|STOMP/.test(connection.protocol)}
        This closes {plural(connection.channels, 'channel')} and requeues
        {unacked === undefined ? 'their unacknowledged messages' : plural(unacked, 'unacknowledged message')}.
      {/if}
      {DISCONNECT_LOSS}
      Most clients reconnect automatically.
    </p>
    <Field label="Reason" hint="Optional. AMQP and STOMP clients receive it.">
      <input bind:value={reason} maxlength="200" autocomplete="off" />
    </Field>
    {#if total > 1 || closesAll}
      <label class="check">
        <input type="checkbox" bind:checked={closesAll} />
        <span>Close all {count(total)} connections of user <Name text={user} /></span>
      </label>
    {/if}
  </Form>
</Dialog>
