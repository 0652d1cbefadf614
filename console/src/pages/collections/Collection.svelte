<script lang="ts">
  import { api, live, rights } from '../../api';
  import Figures from '../../components/Figures.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { attempt, confirm, nameToType, toast } from '../../lib/feedback.svelte';
  import { bytes, count, plural, visible } from '../../lib/format';
  import { href, route } from '../../lib/route.svelte';
  import { vhosts } from '../../lib/vhosts.svelte';
  import { pageOf } from '../admin/request.svelte';
  import Analysis from './Analysis.svelte';
  import { current, only, PROBLEMS } from './collection';
  import Documents from './Documents.svelte';
  import Indexes from './Indexes.svelte';
  import RuleForm from './RuleForm.svelte';
  import Rules from './Rules.svelte';
  import Series from './Series.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();

  const target = $derived({ vhost, name });
  const listed = live('/api/collections/{vhost}', () => only(vhost, name));
  const collection = $derived(pageOf(listed.data)?.items.find((one) => one.name === name));
  // The server cannot select rules by collection. A virtual host has at most 1,000.
  const found = live('/api/ingest-rules/{vhost}', () => ({ vhost }));
  const rules = $derived(Array.isArray(found.data) ? found.data.filter((rule) => rule.collection === name) : []);
  const hasSeries = $derived(rules.some((rule) => rule.series));
  const may = rights(() => ({ vhost, queue: name }));
  const list = $derived(href(['collections'], vhosts.names.length > 1 ? { vhost } : {}));
  let isAdding = $state(false);

  async function remove(): Promise<void> {
    if (rules.length) {
      route.go(route.with({ tab: 'rules', q: undefined }));
      const how = rules.some((rule) => rule.from_settings) ? ' A rule from the settings needs a restart.' : '';
      throw new Error(`${name} has ${plural(rules.length, 'ingest rule')}. Delete its rules first.${how}`);
    }
    const now = await current(vhost, name);
    const total = typeof now?.count === 'number' ? now.count + now.backlog : undefined;
    const contents = total === undefined ? 'all its documents' : `${plural(total, 'document')} (${bytes(now?.bytes)})`;
    confirm({
      title: `Delete ${name}?`,
      text: `This destroys the collection, its indexes, its series and ${contents}. In PostgreSQL, the views that depend on it are dropped. It cannot be undone.`,
      action: 'Delete collection',
      mustType: nameToType(name, total ?? Infinity),
      counted: {
        noun: 'document',
        shown: total ?? Infinity,
        current: () => current(vhost, name).then((later) => (later?.count ?? 0) + (later?.backlog ?? 0)),
      },
      run: async () => {
        await api.delete('/api/collections/{vhost}/{name}', target);
        toast(`Deleted ${name}.`);
        route.go(list);
      },
    });
  }
</script>

<Page
  title={name}
  parent={{ title: 'Collections', href: list }}
  about={vhosts.names.length > 1 ? `In virtual host ${visible(vhost)}.` : undefined}
>
  {#snippet actions()}
    {#if collection && may.configure}
      {#if may.policies}<button onclick={() => (isAdding = true)}>Add a rule</button>{/if}
      <button class="danger" onclick={() => attempt(remove)}>Delete</button>
    {/if}
  {/snippet}
  <Loaded of={listed} what="virtual host">
    <!-- The rules determine the first tab. -->
    {#if collection && !found.data && !found.error}
      <p class="empty" aria-busy="true">Loading…</p>
    {:else if collection}
      {const { count: size, bytes: sizeBytes, backlog, refused, dropped, indexes, error } = $derived(collection)}
      {#if error}
        <p class="notice lost" role="alert"><b>The sink is failing.</b> {visible(error)}</p>
      {/if}
      <Figures
        figures={[
          { label: 'Documents', value: typeof size === 'number' ? count(size) : 'Unknown' },
          { label: 'Size', value: typeof sizeBytes === 'number' ? bytes(sizeBytes) : 'Unknown' },
          ...(collection.series_bytes ? [{ label: 'Rollups', value: bytes(collection.series_bytes) }] : []),
          { label: 'Backlog', value: count(backlog), tone: backlog > 0 && !!error && 'warn' },
          { label: 'Refused', value: count(refused), tone: refused > 0 && 'warn' },
          { label: 'Dropped', value: count(dropped), tone: dropped > 0 && 'lost' },
          ...PROBLEMS.filter(([counter]) => collection[counter]).map(([counter, label]) => ({
            label,
            value: count(collection[counter]),
            tone: 'warn',
          })),
        ]}
      />
      <Tabs
        tabs={[
          ...(hasSeries ? [{ id: 'series', title: 'Series' }] : []),
          { id: 'documents', title: 'Documents' },
          { id: 'pipeline', title: 'Aggregate' },
          { id: 'sql', title: 'SQL' },
          { id: 'indexes', title: 'Indexes', count: indexes.length },
          { id: 'rules', title: 'Rules', count: rules.length },
        ]}
      >
        {#snippet children(tab)}
          {#if tab === 'series'}<Series {target} />
          {:else if tab === 'pipeline'}<Analysis {target} language="pipeline" />
          {:else if tab === 'sql'}<Analysis {target} language="sql" />
          {:else if tab === 'indexes'}<Indexes {target} {indexes} mayChange={may.configure} />
          {:else if tab === 'rules'}<Loaded of={found}><Rules {vhost} of={rules} /></Loaded>
          {:else}<Documents {target} size={size ?? undefined} {hasSeries} />{/if}
        {/snippet}
      </Tabs>
    {:else if name === '_mqtt' || name === '_amqp'}
      <p class="notice">Query this collection with <code>menzil documents find {name}</code> or the HTTP API.</p>
    {:else}
      <p class="notice warn" role="alert">
        This collection does not exist, or you have no read permission on its name.
      </p>
    {/if}
  </Loaded>
</Page>
{#if isAdding}<RuleForm {vhost} collection={name} onclose={() => (isAdding = false)} />{/if}
