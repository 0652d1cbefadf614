<!-- @component Ingest rules: the list of a virtual host, or those of one collection. -->
<script lang="ts">
  import { api, session } from '../../api';
  import type { LiveList } from '../../api/live.svelte';
  import type { Column } from '../../components/column';
  import List from '../../components/List.svelte';
  import Table from '../../components/Table.svelte';
  import { confirm, toast } from '../../lib/feedback.svelte';
  import { count, exchangeName } from '../../lib/format';
  import { requested } from '../admin/request.svelte';
  import RowActions from '../admin/RowActions.svelte';
  import { retentionOf, rollupRetentionOf, type Rule } from './collection';
  import RuleForm from './RuleForm.svelte';

  let { vhost, of }: { vhost: string; of: LiveList<Rule> | Rule[] } = $props();

  const rules = $derived(Array.isArray(of) ? of : (of.data?.items ?? []));
  let edited = $state.raw<Rule>();

  // A page cannot watch the rights on so many names, so they are requested when the names change.
  const changeable = requested(
    () => {
      const names = new Set(rules.filter((rule) => !rule.from_settings).map((rule) => rule.collection));
      return session.has('policymaker') ? { vhost, names: [...names] } : undefined;
    },
    async ({ vhost, names }) => {
      const all = await Promise.all(names.map((queue) => api.get('/api/rights/{vhost}', { vhost, queue })));
      return names.filter((_, at) => all[at]?.policies && all[at].configure);
    },
  );

  function remove({ name, collection, alerts }: Rule): void {
    confirm({
      title: `Delete rule ${name}?`,
      text: `Its messages are no longer stored in ${collection}, and its limits ${alerts?.length ? 'and alerts ' : ''}no longer apply. The documents stay.`,
      action: 'Delete rule',
      run: () => api.delete('/api/ingest-rules/{vhost}/{name}', { vhost, name }).then(() => toast(`Deleted ${name}.`)),
    });
  }

  /** A limit that one rule sets applies to all rules of its collection. */
  const shared = <K extends keyof Rule>({ collection }: Rule, limit: K): Rule[K] | undefined =>
    rules.find((rule) => rule.collection === collection && rule[limit])?.[limit];
  const key = ({ name }: Rule): string => name;
  const columns: Column<Rule>[] = $derived([
    { title: 'Name', as: 'name', sort: 'name', value: (r) => r.name },
    { title: 'Collection', as: 'name', sort: 'collection', value: (r) => r.collection, hidden: Array.isArray(of) },
    { title: 'Topic filter', as: 'name', value: (r) => r.topic, hidden: rules.every((r) => !r.topic) },
    ...[
      { title: 'Exchange', value: (r: Rule) => (r.topic ? '' : exchangeName(r.exchange ?? '')) },
      { title: 'Binding key', value: (r: Rule) => (r.topic ? '' : (r.binding_key ?? '#')) },
    ].map((column) => ({ ...column, as: 'name' as const, hidden: rules.every((r) => r.topic) })),
    { title: 'Keeps at most', value: retentionOf },
    {
      title: 'Series',
      value: (r) => (r.series ? ['On', rollupRetentionOf(r)].filter(Boolean).join(': ') : ''),
      hidden: rules.every((r) => !r.series),
    },
    {
      title: 'Alerts',
      value: (r) => r.alerts?.map(({ name }) => name).join(', '),
      hidden: rules.every((r) => !r.alerts?.length),
    },
    { title: 'Backlog limit', as: count, value: (r) => r.backlog_max ?? shared(r, 'backlog_max') ?? 1_000_000 },
    { title: 'Overflow', value: (r) => r.overflow ?? shared(r, 'overflow') ?? 'refuse' },
    {
      title: 'Suspended because',
      value: (r) => r.suspended,
      tone: () => 'warn',
      hidden: rules.every((r) => !r.suspended),
    },
    { title: '', cell: buttons },
  ]);
</script>

{#snippet buttons(rule: Rule)}
  {#if rule.from_settings}
    <span class="badge muted">From the settings</span>
  {:else if changeable.data?.includes(rule.collection)}
    <RowActions name={rule.name} onedit={() => (edited = rule)} ondelete={() => remove(rule)} />
  {/if}
{/snippet}

{#if Array.isArray(of)}
  <Table
    label="ingest rules"
    rows={of}
    {key}
    {columns}
    empty="This collection has no rules, so it gets no new documents."
  />
{:else}
  <List
    label="ingest rules"
    list={of}
    {key}
    {columns}
    empty="There are no ingest rules. A rule names a collection and an MQTT topic filter, or an exchange and a binding key."
  />
{/if}
{#if edited}<RuleForm {vhost} existing={edited} onclose={() => (edited = undefined)} />{/if}
