<script lang="ts">
  import { liveList, session } from '../../api';
  import Page from '../../components/Page.svelte';
  import { route } from '../../lib/route.svelte';
  import ChannelList from './ChannelList.svelte';

  const options = { filter: 'search', sort: 'client_name' } as const;
  const all = liveList('/api/channels', () => (route.vhost ? undefined : {}), options);
  const some = liveList(
    '/api/vhosts/{vhost}/channels',
    () => (route.vhost ? { vhost: route.vhost } : undefined),
    options,
  );
</script>

<Page title="Channels" about={session.has('monitoring') ? undefined : 'You see only your own channels.'}>
  <ChannelList list={route.vhost ? some : all} />
</Page>
