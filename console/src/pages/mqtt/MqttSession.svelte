<script lang="ts">
  import { api, live, session as login, type Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { ageFigure } from '../../lib/age';
  import { attempt, confirm, nameToType, toast } from '../../lib/feedback.svelte';
  import { bytes, count, duration, plural, time } from '../../lib/format';
  import { href, route, to } from '../../lib/route.svelte';
  import SessionMessages from './SessionMessages.svelte';
  import SessionState from './SessionState.svelte';

  const PATH = '/api/mqtt/sessions/{vhost}/{client_id}';
  const NEVER_EXPIRES = 2 ** 32 - 1;

  let { vhost, clientId }: { vhost: string; clientId: string } = $props();

  const key = $derived({ vhost, client_id: clientId });
  const session = live(PATH, () => key);
  const isOwn = $derived(session.data?.anonymous === false && session.data.user === login.user?.name);

  async function remove(): Promise<void> {
    const { queued, in_flight, shared_queued, subscriptions, connected, will } = await api.get(PATH, key);
    const messages = queued + in_flight + (shared_queued ?? 0);
    const sentences = [
      `This destroys the session, its ${plural(subscriptions, 'subscription')} and ${plural(messages, 'message')}.`,
      shared_queued && `That includes ${count(shared_queued)} in shared subscriptions that have no other member.`,
      connected && 'The client is disconnected.',
      will && 'Its will message is published.',
      'It cannot be undone.',
    ];
    confirm({
      title: `Delete the session of ${clientId}?`,
      text: sentences.filter(Boolean).join(' '),
      action: 'Delete session',
      mustType: nameToType(clientId, messages),
      counted: {
        noun: 'message',
        shown: messages,
        current: () => api.get(PATH, key).then((now) => now.queued + now.in_flight + (now.shared_queued ?? 0)),
      },
      run: async (bound) => {
        await api.delete(PATH, { ...key, ...bound });
        toast(`Deleted the session of ${clientId}.`);
        route.go(href(['mqtt-sessions']));
      },
    });
  }

  function expiry({ expiry_seconds, expires_at }: Schema['MqttSession']): string {
    if (expires_at) return time(expires_at);
    if (expiry_seconds === NEVER_EXPIRES) return 'never';
    return expiry_seconds
      ? `${duration(expiry_seconds * 1000)} after the client disconnects`
      : 'when the client disconnects';
  }

  function options({ no_local, retain_as_published, identifier }: Schema['MqttSubscription']): string {
    const all = [
      no_local && 'no local',
      retain_as_published && 'retain as published',
      identifier && `identifier ${identifier}`,
    ];
    return all.filter(Boolean).join(', ');
  }
</script>

<Page title={clientId} parent={{ title: 'MQTT sessions', href: href(['mqtt-sessions']) }}>
  {#snippet badges()}{#if session.data}<SessionState session={session.data} />{/if}{/snippet}
  {#snippet actions()}
    {#if session.data && !session.error && (isOwn || login.has('administrator'))}
      <button class="danger" onclick={() => attempt(remove)}>Delete</button>
    {/if}
  {/snippet}
  <Loaded of={session} what="session">
    {#snippet children(session)}
      {const subscriptions = $derived(session.subscription_details ?? [])}
      <Figures
        figures={[
          { label: 'Queued', value: count(session.queued), note: bytes(session.queued_bytes) },
          { label: 'In flight', value: count(session.in_flight) },
          ageFigure(session),
          { label: 'Dropped at the limit', value: count(session.dropped), tone: session.dropped > 0 && 'lost' },
          { label: 'QoS 0 missed offline', value: count(session.dropped_offline) },
        ]}
      />
      {#if session.dropped}
        <p class="notice lost">
          This session has dropped {plural(session.dropped, 'message')} because it was full.
          {session.connected ? 'Make its client faster' : 'Reconnect its client'}, raise
          <code>mqtt_session_messages_max</code> or <code>mqtt_session_bytes_max</code>, or delete the session if it is
          no longer used.
        </p>
      {/if}
      <section class="card">
        <h2>Details</h2>
        <Details
          items={[
            ['Connection', session.connection, to.connection(session.connection ?? '')],
            ['Offline since', session.disconnected_at && time(session.disconnected_at)],
            ['Expires', expiry(session)],
            ['User', session.anonymous ? '(anonymous)' : session.user],
            ['Virtual host', session.vhost],
            ['Survives a restart', session.durable ? 'yes' : 'no'],
            ['Will message', session.will ? 'set' : 'none'],
          ]}
        />
      </section>
      <section class="card">
        <h2>Subscriptions</h2>
        {#if subscriptions.length < session.subscriptions}
          <p class="muted">The first {count(subscriptions.length)} of {count(session.subscriptions)}.</p>
        {/if}
        <Table
          label="Subscriptions"
          rows={subscriptions}
          key={(s) => s.filter}
          columns={[
            { title: 'Topic filter', as: 'name', value: (s) => s.filter },
            { title: 'QoS', value: (s) => String(s.qos) },
            { title: 'Options', value: options },
            {
              title: 'State',
              value: (s) => (s.suspended ? 'suspended: the user lacks a permission' : 'active'),
              tone: (s) => s.suspended && 'warn',
            },
          ]}
          empty="This client has not subscribed to any topic."
        />
      </section>
      <SessionMessages {vhost} {clientId} />
    {/snippet}
  </Loaded>
</Page>
