<script lang="ts">
  import { liveList } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { count, rate } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { liveAccess } from './access';
  import VirtualHostForm from './VirtualHostForm.svelte';

  const list = liveList('/api/vhosts', () => ({}));
  const access = liveAccess('vhost');
  let isAdding = $state(false);
</script>

<Page title="Virtual hosts">
  {#snippet actions()}<button class="primary" onclick={() => (isAdding = true)}>Add a virtual host</button>{/snippet}
  <List
    label="virtual hosts"
    {list}
    key={({ name }) => name}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: (v) => v.name, href: (v) => to.vhost(v.name) },
      { title: 'Description', value: (v) => v.description },
      { title: 'Tags', value: (v) => v.tags.join(', ') },
      {
        title: 'Users',
        value: (v) => access.of(v.name) || 'No users',
        tone: (v) => !access.of(v.name) && 'warn',
        hidden: !access.isKnown,
      },
      { title: 'Ready', as: count, sort: 'messages_ready', value: (v) => v.messages_ready },
      { title: 'Unacked', as: count, sort: 'messages_unacknowledged', value: (v) => v.messages_unacknowledged },
      {
        title: 'Publish',
        as: rate,
        sort: 'message_stats.publish_details.rate',
        value: (v) => v.message_stats?.publish_details?.rate,
      },
      {
        title: 'Deliver',
        as: rate,
        sort: 'message_stats.deliver_get_details.rate',
        value: (v) => v.message_stats?.deliver_get_details?.rate,
      },
    ]}
    empty="There are no virtual hosts, so no client can connect."
  />
</Page>
{#if isAdding}<VirtualHostForm onclose={() => (isAdding = false)} />{/if}
