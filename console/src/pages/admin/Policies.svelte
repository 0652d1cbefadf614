<script lang="ts">
  import { api, liveList, rights, session, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { count, value, visible } from '../../lib/format';
  import { POLICY_LOSS } from '../../lib/losses';
  import { route } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import { APPLY_TO, objects, pathOf, policiesOf } from './policy';
  import PolicyForm from './PolicyForm.svelte';
  import RowActions from './RowActions.svelte';

  type Policy = Schema['Policy'];

  const operator = $derived(route.get('tab') === 'operator');
  const kind = $derived(operator ? 'operator policy' : 'policy');
  const query = $derived({ vhost: route.vhost, usage: true });
  const options = { filter: 'search', sort: 'precedence' } as const;
  const policies = liveList('/api/policies/{vhost}', () => (operator ? undefined : query), options);
  const operators = liveList('/api/operator-policies/{vhost}', () => (operator ? query : undefined), options);
  const vhost = $derived(currentVhost());
  const may = rights(() => (vhost === undefined ? vhost : { vhost }));
  let form = $state.raw<{ vhost: string; operator: boolean; existing?: Policy }>();

  function mayChange(where: string): boolean {
    if (session.has('administrator')) return true;
    // A monitoring user also sees virtual hosts in which it has no permissions.
    return !operator && session.has('policymaker') && (!session.has('monitoring') || (where === vhost && may.policies));
  }

  const settings = ({ definition }: Policy): string[] =>
    Object.entries(definition).map(([key, given]) => `${key}: ${value(given)}`);

  const usersOf = ({ usage }: Policy): string | undefined =>
    usage ? objects(usage.queues, usage.exchanges) : undefined;

  /** The question gives the numbers of this moment, even while updates are paused. */
  async function remove({ vhost, name }: Policy): Promise<void> {
    const path = pathOf(operator);
    const current = (await policiesOf(vhost, operator, true)).find((one) => one.name === name);
    const users = (current && usersOf(current)) ?? 'an unknown number of objects';
    confirm({
      title: `Delete ${kind} ${name}?`,
      text: users ? `It applies to ${users} at present. ${POLICY_LOSS}` : POLICY_LOSS,
      action: `Delete ${kind}`,
      run: () => api.delete(path, { vhost, name }).then(() => toast(`Deleted ${name}.`)),
    });
  }
</script>

{#snippet definition(policy: Policy)}
  {#each settings(policy) as setting (setting)}<div><bdi class="mono">{visible(setting)}</bdi></div>{/each}
{/snippet}

{#snippet priority(policy: Policy)}{policy.priority}{/snippet}

{#snippet buttons(existing: Policy)}
  {#if mayChange(existing.vhost)}
    <RowActions
      name={existing.name}
      onedit={() => (form = { vhost: existing.vhost, operator, existing })}
      ondelete={() => attempt(() => remove(existing))}
    />
  {/if}
{/snippet}

<Page title="Policies" about="A queue or exchange uses the first policy that matches: by priority, then by name.">
  {#snippet actions()}
    {#if vhost !== undefined && mayChange(vhost)}
      <button class="primary" onclick={() => (form = { vhost, operator })}>Add {operator ? 'an' : 'a'} {kind}</button>
    {/if}
  {/snippet}
  <Tabs
    tabs={[
      { id: 'user', title: 'User policies' },
      { id: 'operator', title: 'Operator policies' },
    ]}
  >
    <List
      label={operator ? 'operator policies' : 'policies'}
      list={operator ? operators : policies}
      key={({ vhost, name }) => `${vhost} ${name}`}
      columns={[
        { title: 'Name', as: 'name', sort: 'name', value: (p) => p.name },
        { title: 'Virtual host', as: 'name', sort: 'vhost', value: (p) => p.vhost, hidden: !showsVhosts() },
        { title: 'Pattern', as: 'name', sort: 'pattern', value: (p) => p.pattern },
        { title: 'Apply to', sort: 'apply-to', value: (p) => APPLY_TO[p['apply-to']] ?? p['apply-to'] },
        { title: 'Definition', cell: definition, value: (p) => settings(p).join(', ') },
        {
          title: 'Used by',
          value: (p) => (p.usage ? usersOf(p) || 'Nothing' : undefined),
          isUnknown: (p) => !p.usage,
          tone: (p) => usersOf(p) === '' && 'warn',
        },
        { title: 'Priority', as: count, value: (p) => p.priority, cell: priority },
        { title: 'Order', as: count, sort: 'precedence', value: (p) => p.precedence },
        { title: '', cell: buttons },
      ]}
      empty={operator
        ? 'There are no operator policies. An administrator uses them to set limits that policies and arguments cannot exceed.'
        : 'There are no policies. A policy applies settings, such as a TTL or a length limit, to all queues or exchanges whose names match a pattern.'}
    />
  </Tabs>
</Page>
{#if form}<PolicyForm {...form} onclose={() => (form = undefined)} />{/if}
