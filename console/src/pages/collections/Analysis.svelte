<!-- @component An aggregation pipeline or an SQL query, with its result. Nothing runs until the address has a query. -->
<script lang="ts">
  import { plural } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { COLUMNS_MAX, type Exported } from './export';
  import { documentsOf, mistakeIn, naturalOf, PAGE_ROWS, post, queried, tooLarge, type Target } from './query.svelte';
  import QueryBox from './QueryBox.svelte';
  import Results from './Results.svelte';
  import { partsOf, rowOf, rowWithin, sqlRowsOf, type Row } from './rows';
  import { asJson } from './shell-syntax';

  let { target, language }: { target: Target; language: 'pipeline' | 'sql' } = $props();

  const PIPELINE_ROWS_MAX = 1000;
  const form = $derived(
    {
      pipeline: {
        label: 'Pipeline',
        hint: 'MongoDB stages, such as $match, $addFields, $group, $bucket and $sort. Ctrl-Enter runs them.',
        initial: '[\n  {"$group": {"_id": "$_topic", "documents": {"$sum": 1}}},\n  {"$sort": {"documents": -1}}\n]',
      },
      sql: {
        label: 'SQL',
        hint: "One read-only SQLite query. Each collection is a table with id, topic, received_at and doc; doc ->> 'temp' is a field. Ctrl-Enter runs it.",
        initial: `SELECT topic, count(*) AS documents\nFROM "${target.name}"\nGROUP BY topic\nORDER BY documents DESC`,
      },
    }[language],
  );

  const query = $derived(route.get('q'));
  const skip = $derived(naturalOf(route.get('skip')));
  let runs = $state(0);

  async function aggregate(signal: AbortSignal): Promise<{ rows: Row[]; isCut: boolean }> {
    const pipeline = asJson(query);
    const mistake = mistakeIn('pipeline', pipeline, '[{"$match": {"temp": {"$gt": 8}}}]');
    if (mistake) throw new Error(mistake);
    const body = `{"pipeline":[${[...partsOf(pipeline), `{"$limit":${PIPELINE_ROWS_MAX + 1}}`]}]}`;
    const { documents, isCut, isTruncated } = await documentsOf('aggregate', target, body, signal);
    const rows = documents.slice(0, PIPELINE_ROWS_MAX).map(rowOf);
    return { rows, isCut: isCut || isTruncated || rows.length < documents.length };
  }

  async function sql(signal: AbortSignal): Promise<{ rows: Row[]; isCut: boolean }> {
    const { json, isCut, isTruncated } = await post(
      '/api/sql/{vhost}',
      { vhost: target.vhost },
      JSON.stringify({ query }),
      signal,
    );
    if (isCut) throw tooLarge();
    return { rows: sqlRowsOf(json), isCut: isTruncated };
  }

  const result = queried(async (signal) => {
    void runs;
    if (!query) return undefined;
    return language === 'sql' ? sql(signal) : aggregate(signal);
  });

  /** The page shows only the first rows of a pipeline, so an export runs it again. */
  async function readPipeline(): Promise<Exported> {
    const { documents, isCut, isTruncated } = await documentsOf('aggregate', target, `{"pipeline":${asJson(query)}}`);
    return { rows: documents.map((json) => rowWithin(json, COLUMNS_MAX + 1)), isCut: isCut || isTruncated };
  }
</script>

<QueryBox {...form} rows={4} error={result.error} isRunning={result.isRunning} onrepeat={() => runs++} />
{#if result.data}
  {const { rows, isCut } = $derived(result.data)}
  {#if isCut}
    <p class="notice warn">
      Only the first {plural(rows.length, 'row')} can be shown. For all of them, use
      <code>menzil documents {language === 'sql' ? 'sql' : 'aggregate'}</code>.
    </p>
  {/if}
  <Results
    rows={rows.slice(skip, skip + PAGE_ROWS)}
    {skip}
    total={plural(rows.length, 'row')}
    next={skip + PAGE_ROWS < rows.length ? route.with({ skip: skip + PAGE_ROWS }) : undefined}
    empty="The query returned no rows."
    name="{target.name}-{language}"
    readAll={async () => (language === 'sql' ? { rows, isCut } : readPipeline())}
  />
{/if}
