<!-- @component The documents that match a filter in a time range, the newest first, with their count and a chart. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import RangePicker from '../../components/RangePicker.svelte';
  import { plural, time, visible } from '../../lib/format';
  import { href, route } from '../../lib/route.svelte';
  import { COLUMNS_MAX, type Exported } from './export';
  import { documentsOf, mistakeIn, narrowed, naturalOf, PAGE_ROWS, post, queried, type Target } from './query.svelte';
  import QueryBox from './QueryBox.svelte';
  import Results from './Results.svelte';
  import { rowOf, rowWithin } from './rows';
  import { asJson } from './shell-syntax';
  import { RANGES, searchOf } from './timeline';
  import Timeline from './Timeline.svelte';

  /** `size` is the number of documents in the collection, if it is known. */
  let { target, size, hasSeries }: { target: Target; size: number | undefined; hasSeries: boolean } = $props();

  const EXAMPLE = '{"temp": {"$gt": 8}}';
  /** A larger collection opens with its last hour. */
  const SMALL_DOCUMENTS_MAX = 100_000;

  const defaultRange = untrack(() => ((size ?? Infinity) <= SMALL_DOCUMENTS_MAX ? 'all' : '1h'));
  const range = $derived(RANGES.some(({ id }) => id === route.get('range')) ? route.get('range') : defaultRange);
  const filter = $derived(asJson(route.get('q') || '{}'));
  const skip = $derived(naturalOf(route.get('skip')));
  // Later pages leave out what arrived after the first, which would shift them.
  const newest = $derived(naturalOf(route.get('newest')));
  let runs = $state(0);

  const mistake = $derived(mistakeIn('filter', filter, EXAMPLE));
  const search = $derived.by(() => {
    void runs;
    return mistake ? undefined : searchOf(filter, RANGES.find(({ id }) => id === range)?.ageMs);
  });

  const page = queried(async (signal) => {
    if (!search) return undefined;
    const [own, before] = [search, skip];
    const filter = narrowed(own.filter, newest ? { _id: { $lte: newest } } : undefined);
    const body = `{"filter":${filter},"sort":{"_id":-1},"skip":${before},"limit":${PAGE_ROWS + 1}}`;
    const { documents, isCut, isTruncated } = await documentsOf('find', target, body, signal);
    const rows = documents.slice(0, PAGE_ROWS).map(rowOf);
    return {
      search: own,
      skip: before,
      rows,
      isTruncated,
      hasMore: isCut || isTruncated || documents.length > PAGE_ROWS,
    };
  });
  // The count and the chart read every match, so they start only after the filter has worked.
  const worked = $derived(page.data?.search);
  const matches = queried(async (signal) => {
    if (!worked) return undefined;
    const { json } = await post('/api/collections/{vhost}/{name}/count', target, `{"filter":${worked.filter}}`, signal);
    return Number(JSON.parse(json).count);
  });
  const total = $derived(
    matches.isRunning || matches.data === undefined ? '… matches' : plural(matches.data, 'match', 'matches'),
  );

  /** Every match, the newest first, up to the limit for a response. */
  async function readAll(filter: string): Promise<Exported> {
    const body = `{"filter":${filter},"sort":{"_id":-1}}`;
    const { json, isCut } = await post('/api/collections/{vhost}/{name}/export', target, body);
    const lines = json.split('\n').slice(0, -1);
    return { rows: lines.map((line) => rowWithin(line, COLUMNS_MAX + 1)), isCut };
  }
</script>

{#snippet empty()}
  {#if size === 0 && filter === '{}'}
    <p>There are no documents yet. Publish a message that one of the collection's rules matches, then select Run.</p>
  {:else if range === 'all'}
    <p>No documents match.</p>
  {:else}
    <p>No documents match in this time range.</p>
    <a class="button" href={route.with({ range: 'all' })}>Search the whole collection</a>
  {/if}
{/snippet}

<QueryBox
  label="Filter"
  hint="A MongoDB filter, such as {EXAMPLE}. Documents also have _received_at, and _topic or _exchange and _routing_key."
  placeholder="All documents"
  error={mistake ?? page.error}
  isRunning={page.isRunning || matches.isRunning}
  onrepeat={() => runs++}
>
  {#snippet tools(run)}
    <RangePicker ranges={RANGES} selected={range} onselect={(range) => run({ range })} />
    {#if worked}<span class="muted small end">As of {time(worked.atMs).slice(11)}</span>{/if}
  {/snippet}
</QueryBox>
{#if page.data}
  {const { rows, skip, hasMore, isTruncated, search } = $derived(page.data)}
  {const next = $derived(route.with({ skip: skip + rows.length, newest: newest || rows[0]?.fields.get('_id') }))}
  {#if rows.length}
    <Timeline {target} {search} {rows} />
    {#if !hasSeries}
      <p class="muted small">
        For a line for each device, zooming and latest values, select Keep series in a
        <a href={href(['collections', target.vhost, target.name], { tab: 'rules' })}>rule</a>, or set
        <code>series = true</code> for a rule in the settings.
      </p>
    {/if}
  {/if}
  {#if isTruncated}<p class="notice warn">The server cut this result at its limit. Select Next for more.</p>{/if}
  {#if matches.error}<p class="notice lost" role="alert">The count failed: {visible(matches.error)}</p>{/if}
  <Results
    {rows}
    {skip}
    {total}
    next={hasMore ? next : undefined}
    areDocuments
    {empty}
    name={target.name}
    readAll={() => readAll(search.filter)}
  />
{/if}
