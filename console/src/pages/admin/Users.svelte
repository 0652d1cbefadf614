<script lang="ts">
  import { liveList } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { to } from '../../lib/route.svelte';
  import { liveAccess } from './access';
  import UserForm from './UserForm.svelte';

  const list = liveList('/api/users', () => ({}));
  const access = liveAccess('user');
  let isAdding = $state(false);
</script>

<Page title="Users">
  {#snippet actions()}<button class="primary" onclick={() => (isAdding = true)}>Add a user</button>{/snippet}
  <List
    label="users"
    {list}
    key={({ name }) => name}
    columns={[
      { title: 'Name', as: 'name', sort: 'name', value: (u) => u.name, href: (u) => to.user(u.name) },
      { title: 'Tags', value: (u) => u.tags.join(', ') },
      {
        title: 'Virtual hosts',
        value: (u) => access.of(u.name) || 'No access',
        tone: (u) => !access.of(u.name) && 'warn',
        hidden: !access.isKnown,
      },
      { title: 'Has password', value: (u) => (u.password_hash ? 'Yes' : 'No') },
    ]}
    empty="There are no users. Users of LDAP, OAuth 2 and other backends are not listed here."
  />
</Page>
{#if isAdding}<UserForm onclose={() => (isAdding = false)} />{/if}
