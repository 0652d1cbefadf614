<!-- @component The permissions, or topic permissions, of one user or in one virtual host. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, liveList, type Schema } from '../../api';
  import type { LiveList } from '../../api/live.svelte';
  import type { Column } from '../../components/column';
  import List from '../../components/List.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { DISCONNECT_LOSS, RIGHTS_LOSS } from '../../lib/losses';
  import { to } from '../../lib/route.svelte';
  import PermissionForm from './PermissionForm.svelte';
  import RowActions from './RowActions.svelte';

  type Row = Omit<Schema['Permission'], 'configure'> & { configure?: string; exchange?: string };

  let { of, isTopic = false }: { of: { user: string } | { vhost: string }; isTopic?: boolean } = $props();

  const kind = $derived(isTopic ? 'topic permission' : 'permission');
  const isOfUser = $derived('user' in of);
  const list: LiveList<Row> = untrack(() => {
    const [owner, part] = [of, isTopic ? 'topic-permissions' : 'permissions'] as const;
    const options = { prefix: isTopic ? 'topic-' : '', filter: 'search', pageSize: 20 } as const;
    return 'user' in owner
      ? liveList(`/api/users/{user}/${part}`, () => owner, options)
      : liveList(`/api/vhosts/{vhost}/${part}`, () => owner, options);
  });
  let given = $state.raw<Partial<Row>>();

  function pattern(title: string, right: 'configure' | 'write' | 'read'): Column<Row> {
    return { title, as: 'name', value: (p) => p[right] || '(empty)', tone: (p) => !p[right] && 'muted' };
  }

  function clear({ user, vhost, exchange }: Row): void {
    confirm({
      title: `Clear the ${kind} of ${user} in ${vhost}?`,
      text:
        exchange === undefined
          ? `The user loses access to this virtual host. This also applies to its open connections, links, ingest rules and captures. Its persistent MQTT sessions keep their messages, but collect no new ones. ${DISCONNECT_LOSS} ${RIGHTS_LOSS}`
          : `The user may then use every routing key on ${exchange}, as far as its permissions allow. ${RIGHTS_LOSS}`,
      action: `Clear ${kind}`,
      run: async () => {
        if (exchange === undefined) await api.delete('/api/permissions/{vhost}/{user}', { vhost, user });
        else await api.delete('/api/topic-permissions/{vhost}/{user}/{exchange}', { vhost, user, exchange });
        toast(`Cleared the ${kind}.`);
      },
    });
  }
</script>

{#snippet buttons(row: Row)}
  <RowActions
    name="{kind} {isOfUser ? row.vhost : row.user} {row.exchange ?? ''}"
    deleteLabel="Clear"
    onedit={() => (given = row)}
    ondelete={() => clear(row)}
  />
{/snippet}

<div class="row">
  <h2>{isTopic ? 'Topic permissions' : 'Permissions'}</h2>
  <button class="small end" onclick={() => (given = of)}>Set a {kind}</button>
</div>
<List
  label="{kind}s"
  {list}
  key={({ user, vhost, exchange }) => `${user} ${vhost} ${exchange}`}
  columns={[
    isOfUser
      ? { title: 'Virtual host', as: 'name', sort: 'vhost', value: (p) => p.vhost, href: (p) => to.vhost(p.vhost) }
      : { title: 'User', as: 'name', sort: 'user', value: (p) => p.user, href: (p) => to.user(p.user) },
    isTopic
      ? { title: 'Exchange', as: 'name', sort: 'exchange', value: (p) => p.exchange }
      : pattern('Configure regexp', 'configure'),
    pattern('Write regexp', 'write'),
    pattern('Read regexp', 'read'),
    { title: '', cell: buttons },
  ]}
  empty={isTopic
    ? 'There are no topic permissions, so routing keys are not restricted.'
    : isOfUser
      ? 'This user cannot access any virtual host.'
      : 'No user can access this virtual host.'}
/>
{#if given}<PermissionForm {isTopic} {given} onclose={() => (given = undefined)} />{/if}
