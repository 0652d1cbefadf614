<script lang="ts">
  import { live, liveList, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Name from '../../components/Name.svelte';
  import Page from '../../components/Page.svelte';
  import { bytes, count, visible } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import { PROBLEMS } from './collection';
  import RuleForm from './RuleForm.svelte';
  import Rules from './Rules.svelte';

  const vhost = $derived(currentVhost());
  const may = live('/api/rights/{vhost}', () => (vhost === undefined ? vhost : { vhost }));
  const collections = liveList('/api/collections/{vhost}', () => (may.data?.read ? { vhost } : undefined));
  const hasAccess = $derived(!!may.data && Object.values(may.data).includes(true));
  const rules = liveList('/api/ingest-rules/{vhost}', () => (hasAccess ? { vhost } : undefined), {
    prefix: 'rules-',
    sort: 'name',
  });
  const mayAdd = $derived(may.data?.policies && may.data.configure && may.data.read);
  let isAdding = $state(false);
</script>

{#snippet documents({ count: size }: Schema['Collection'])}{typeof size === 'number'
    ? count(size)
    : 'Unknown'}{/snippet}

{#snippet sink({ error }: Schema['Collection'])}
  {#if error}<span class="lost">{visible(error)}</span>{:else}<span class="badge ok">Working</span>{/if}
{/snippet}

{#snippet empty()}
  <p>There are no collections{mayAdd ? '' : ' that you may read'}. An ingest rule creates one and fills it.</p>
  <p>
    {mayAdd ? 'Select Add a rule' : 'A policymaker can add a rule'}, or start the server with
    <code>MENZIL_INGEST="sensors/#:readings"</code>. Messages that are then published to <code>sensors/…</code> become
    documents in <code>readings</code>.
  </p>
{/snippet}

<Page title="Collections" about="Ingest rules store published messages as documents that you can query.">
  {#snippet actions()}
    {#if mayAdd}<button class="primary" onclick={() => (isAdding = true)}>Add a rule</button>{/if}
  {/snippet}
  {#if vhost === undefined}
    <p class="empty">You have access to no virtual host.</p>
  {:else}
    {#if showsVhosts()}
      <p class="muted">This page shows virtual host <Name text={vhost} />. Select another at the top.</p>
    {/if}
    <Loaded of={may} what="virtual host">
      {#if may.data?.read}
        <List
          label="collections"
          list={collections}
          key={({ name }) => name}
          columns={[
            {
              title: 'Name',
              as: 'name',
              sort: 'name',
              value: (c) => c.name,
              href: (c) => to.collection(vhost, c.name),
            },
            { title: 'Documents', as: count, sort: 'count', value: (c) => c.count, cell: documents },
            {
              title: 'Size',
              as: bytes,
              sort: 'bytes',
              value: (c) => c.bytes,
              isUnknown: (c) => typeof c.bytes !== 'number',
            },
            {
              title: 'Rollups',
              as: bytes,
              sort: 'series_bytes',
              value: (c) => c.series_bytes,
              hidden: !collections.data?.items.some((c) => c.series_bytes),
            },
            { title: 'Backlog', as: count, sort: 'backlog', value: (c) => c.backlog, tone: (c) => !!c.error && 'warn' },
            { title: 'Refused', as: count, sort: 'refused', value: (c) => c.refused, tone: () => 'warn' },
            { title: 'Dropped', as: count, sort: 'dropped', value: (c) => c.dropped, tone: () => 'lost' },
            ...PROBLEMS.map(([counter, title]) => ({
              title,
              as: count,
              sort: counter,
              value: (c: Schema['Collection']) => c[counter],
              tone: () => 'warn',
              hidden: !collections.data?.items.some((c) => c[counter]),
            })),
            { title: 'Sink', value: (c) => c.error ?? 'Working', cell: sink },
          ]}
          {empty}
        />
      {:else}
        <p class="notice">Viewing collections needs read permission on their names. Ask an administrator for it.</p>
      {/if}
      {#if hasAccess}
        <h2>Ingest rules</h2>
        <Rules {vhost} of={rules} />
      {/if}
    </Loaded>
  {/if}
</Page>
{#if isAdding && vhost !== undefined}<RuleForm {vhost} onclose={() => (isAdding = false)} />{/if}

<style>
  .lost {
    overflow-wrap: anywhere;
  }
</style>
