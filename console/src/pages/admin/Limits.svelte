<script lang="ts">
  import { liveList, session } from '../../api';
  import Page from '../../components/Page.svelte';
  import { route } from '../../lib/route.svelte';
  import LimitList from './LimitList.svelte';

  const isAdministrator = $derived(session.has('administrator'));
  const options = { filter: 'search', pageSize: 20 } as const;
  const userOptions = { ...options, prefix: 'user-' };
  const ofVhosts = liveList('/api/vhost-limits/{vhost}', () => ({ vhost: route.vhost }), options);
  const ofUsers = liveList('/api/user-limits', () => (isAdministrator ? {} : undefined), userOptions);
  const own = liveList(
    '/api/user-limits/{user}',
    () => (isAdministrator ? undefined : { user: session.user?.name ?? '' }),
    userOptions,
  );
</script>

<Page title="Limits">
  <LimitList kind="vhost" list={ofVhosts} empty="No virtual host has a limit on its connections or queues." />
  {#if isAdministrator}
    <LimitList kind="user" list={ofUsers} empty="No user has a limit on its connections or channels." />
  {:else if own.data}
    <!-- The API does not find the users of external backends, which have no limits. -->
    <LimitList kind="user" list={own} empty="You have no limit on your connections or channels." />
  {/if}
</Page>
