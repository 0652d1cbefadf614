<script lang="ts">
  import { api, live, session } from '../../api';
  import Details from '../../components/Details.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { count, plural } from '../../lib/format';
  import { DISCONNECT_LOSS, LINK_SOURCE_LOSS } from '../../lib/losses';
  import { href, route } from '../../lib/route.svelte';
  import LimitsCard from './LimitsCard.svelte';
  import Permissions from './Permissions.svelte';
  import { pageOf } from './request.svelte';
  import UserForm from './UserForm.svelte';

  let { name }: { name: string } = $props();

  const user = live('/api/users/{user}', () => ({ user: name }));
  const countOnly = $derived({ user: name, page: 1, page_size: 1, columns: 'name' });
  const connections = live('/api/connections/username/{user}', () => countOnly);
  const isProtected = $derived(user.data?.tags.includes('protected'));
  let isEditing = $state(false);

  async function remove(): Promise<void> {
    const open = pageOf(await api.get('/api/connections/username/{user}', countOnly))?.total_count;
    const isSelf = name === session.user?.name;
    confirm({
      title: `Delete user ${name}?`,
      text: `This deletes the user with its permissions and limits, and closes ${plural(open, 'connection')}. All its MQTT sessions, including those of offline clients, are deleted with their messages. ${DISCONNECT_LOSS} The links, ingest rules and captures that it created stop. ${LINK_SOURCE_LOSS}${isSelf ? ' It is your own user, so you will be logged out.' : ''}`,
      action: 'Delete user',
      run: async () => {
        await api.delete('/api/users/{user}', { user: name });
        toast(`Deleted user ${name}.`);
        route.go(href(['users']));
        if (isSelf) await session.logOut();
      },
    });
  }
</script>

<Page title={name} parent={{ title: 'Users', href: href(['users']) }}>
  {#snippet actions()}
    {#if user.data && !user.error && !isProtected}
      <button onclick={() => (isEditing = true)}>Edit password and tags</button>
      <button class="danger" onclick={() => attempt(remove)}>Delete</button>
    {/if}
  {/snippet}
  <Loaded of={user} what="user">
    {#snippet children({ tags, password_hash })}
      {#if isProtected}
        <p class="notice">This user is protected. Change it with <code>menzil ctl</code> on the server.</p>
      {/if}
      <div class="columns">
        <section class="card">
          <h2>Details</h2>
          <Details
            items={[
              ['Tags', tags.join(', ') || 'None'],
              ['Can log in with password', password_hash ? 'Yes' : 'No'],
              [
                'Connections',
                count(pageOf(connections.data)?.total_count),
                href(['connections'], { q: name, vhost: undefined }),
              ],
            ]}
          />
        </section>
        <LimitsCard kind="user" owner={name} />
      </div>
      <Permissions of={{ user: name }} />
      <Permissions of={{ user: name }} isTopic />
    {/snippet}
  </Loaded>
</Page>
{#if isEditing && user.data}<UserForm existing={user.data} onclose={() => (isEditing = false)} />{/if}
