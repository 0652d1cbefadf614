<script lang="ts">
  import { live, liveList, type Schema } from '../../api';
  import Field from '../../components/Field.svelte';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { plural, time, value } from '../../lib/format';
  import { route } from '../../lib/route.svelte';

  type Row = Schema['AuditRecord'];

  // The shell's selector has no deleted virtual hosts, so `in` is a parameter of this page.
  const FILTERS = [
    { name: 'user', label: 'User', type: 'search' },
    { name: 'action', label: 'Action', type: 'search', example: 'queue.purged' },
    { name: 'object', label: 'Object', type: 'search' },
    { name: 'in', label: 'In virtual host', type: 'search' },
    { name: 'since', label: 'From', type: 'datetime-local' },
    { name: 'until', label: 'Until', type: 'datetime-local' },
  ];

  const list = liveList(
    '/api/audit',
    () => ({
      user: route.get('user'),
      action: route.get('action'),
      object: route.get('object'),
      vhost: route.get('in'),
      since: utc('since'),
      until: utc('until'),
    }),
    { filter: 'search' },
  );
  const status = live('/api/audit/status', () => ({}));
  const evicting = $derived(status.data?.categories.filter(({ evicted }) => evicted > 0) ?? []);
  const isFiltered = $derived(FILTERS.some(({ name }) => route.get(name)));
  const cleared = Object.fromEntries([...FILTERS.map(({ name }) => name), 'page'].map((name) => [name, undefined]));

  function utc(name: string): string | undefined {
    const ms = Date.parse(route.get(name));
    return Number.isNaN(ms) ? undefined : new Date(ms).toISOString();
  }

  const only = (name: string, text: string | null | undefined): string | undefined =>
    text ? route.with({ [name]: text, page: undefined }) : undefined;
  const details = (row: Row): string =>
    Object.entries(row.details)
      .map(([name, given]) => `${name}: ${given === '' ? '""' : value(given)}`)
      .join(', ');
</script>

{#snippet when(row: Row)}<time datetime={row.time}>{time(Date.parse(row.time))}</time>{/snippet}

<Page title="Audit trail" about="Who changed, purged, deleted or moved what, newest first.">
  {#if status.data?.enabled === false}
    <p class="notice warn">
      Nothing is being recorded: <code>audit_records_max</code> is 0, or a cluster member runs an older release.
    </p>
  {/if}
  {#if evicting.length}
    <p class="notice">
      {#each evicting as { name, evicted, evicted_through } (name)}
        {`Evicted ${plural(evicted, `${name} record`)}, up to ${time(Date.parse(evicted_through ?? ''))}. `}
      {/each}
      To keep more, raise <code>audit_records_max</code>.
    </p>
  {/if}
  <div class="filters">
    {#each FILTERS as { name, label, type, example } (name)}
      <Field {label}>
        <input
          {type}
          placeholder={example}
          spellcheck="false"
          value={route.get(name)}
          onchange={(event) => route.set({ [name]: event.currentTarget.value || undefined, page: undefined })}
        />
      </Field>
    {/each}
  </div>
  <List
    label="audit records"
    {list}
    key={({ id }) => String(id)}
    columns={[
      { title: 'Time', value: (r) => r.time, cell: when },
      { title: 'User', as: 'name', value: (r) => r.user, href: (r) => only('user', r.user) },
      { title: 'Action', value: (r) => r.action, href: (r) => only('action', r.action) },
      { title: 'Object', as: 'name', value: (r) => r.object, href: (r) => only('object', r.object) },
      { title: 'Virtual host', as: 'name', value: (r) => r.vhost, href: (r) => only('in', r.vhost) },
      { title: 'Details', value: details },
      { title: 'Protocol', value: (r) => r.protocol },
      { title: 'Address', value: (r) => r.address },
    ]}
    empty={isFiltered ? 'No audit records match these fields.' : 'Nothing has been changed or deleted yet.'}
  >
    {#snippet tools()}
      {#if isFiltered}<a class="button" href={route.with(cleared)}>Clear the fields</a>{/if}
    {/snippet}
  </List>
</Page>

<style>
  .filters {
    display: flex;
    flex-wrap: wrap;
    gap: 10px;
  }

  .filters > :global(*) {
    flex: 1 1 120px;
  }

  .filters > :global(:has([type='datetime-local'])) {
    flex-basis: 200px;
  }

  time {
    white-space: nowrap;
  }
</style>
