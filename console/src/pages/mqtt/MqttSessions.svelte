<script lang="ts">
  import { liveList, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { ageColumn } from '../../lib/age';
  import { count, time } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import SessionState from './SessionState.svelte';

  const shown = $derived(['online', 'offline'].find((state) => state === route.get('state')));
  const list = liveList(
    '/api/mqtt/sessions/{vhost}',
    () => ({ vhost: route.vhost, connected: shown ? shown === 'online' : undefined }),
    {
      filter: 'search',
    },
  );
</script>

{#snippet stateOf(session: Schema['MqttSession'])}<SessionState {session} />{/snippet}

<Page title="MQTT sessions">
  <List
    label="sessions"
    {list}
    key={({ vhost, client_id }) => `${vhost} ${client_id}`}
    columns={[
      {
        title: 'Client ID',
        as: 'name',
        sort: 'client_id',
        value: (s) => s.client_id,
        href: (s) => to.mqttSession(s.vhost, s.client_id),
      },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (s) => s.vhost, hidden: !showsVhosts() },
      { title: 'User', sort: 'user', value: (s) => (s.anonymous ? '(anonymous)' : s.user) },
      { title: 'State', sort: 'connected', value: (s) => (s.connected ? 'online' : 'offline'), cell: stateOf },
      { title: 'Offline since', sort: 'disconnected_at', value: (s) => s.disconnected_at && time(s.disconnected_at) },
      {
        title: 'Expires',
        sort: 'expires_at',
        value: (s) => (s.expires_at ? time(s.expires_at) : s.connected ? '' : 'never'),
      },
      { title: 'Subscriptions', as: count, sort: 'subscriptions', value: (s) => s.subscriptions },
      { title: 'Queued', as: count, sort: 'queued', value: (s) => s.queued },
      ageColumn('Oldest', 'ready'),
      { title: 'In flight', as: count, sort: 'in_flight', value: (s) => s.in_flight },
      { title: 'Dropped', as: count, sort: 'dropped', value: (s) => s.dropped, tone: () => 'lost' },
    ]}
    empty={shown
      ? `There are no ${shown} sessions.`
      : 'There are no MQTT sessions. A session appears here when an MQTT client connects.'}
  >
    {#snippet tools()}
      {#if shown || list.data?.total_count}
        <select
          aria-label="State"
          value={shown ?? ''}
          onchange={(event) => route.set({ state: event.currentTarget.value, page: undefined })}
        >
          <option value="">Online and offline</option>
          <option value="online">Online</option>
          <option value="offline">Offline</option>
        </select>
      {/if}
    {/snippet}
  </List>
</Page>
