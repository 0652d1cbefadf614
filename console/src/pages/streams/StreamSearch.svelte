<!-- @component A page of a stream from an offset or a time on, or the matches of a search from there. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api } from '../../api';
  import Field from '../../components/Field.svelte';
  import { count, plural, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { Scan } from '../messages/scan.svelte';
  import StreamTable from './StreamTable.svelte';

  interface Props {
    vhost: string;
    name: string;
    end: number;
    /** The filter and format of each request. */
    options: object;
    isFiltered: boolean;
  }

  let { vhost, name, end, options, isFiltered }: Props = $props();

  const PAGE = 25;

  const offset = $derived(route.get('offset'));
  const from = $derived(route.get('time'));
  const scan = new Scan(async (after) => {
    const start = from && !after ? { time: Math.max(0, Date.parse(from)) } : { offset: after ?? offset };
    const parameters = { vhost, name, ...options, ...start, count: PAGE };
    const page = await untrack(() => api.get('/api/queues/{vhost}/{name}/stream/messages', parameters));
    return { ...page, next: page.next_offset < page.end_offset ? String(page.next_offset) : undefined };
  });
  const messages = $derived(scan.parts?.flatMap((part) => part.messages) ?? []);
  const next = $derived(scan.parts?.at(-1)?.next_offset ?? end);

  const at = (offset: number): string => route.with({ offset: Math.max(0, offset), time: undefined });
</script>

<div class="fields">
  <Field label="From offset">
    <input
      type="number"
      min="0"
      value={offset}
      onchange={({ currentTarget }) => route.set({ offset: currentTarget.value, time: undefined })}
    />
  </Field>
  <Field label="From time">
    <input
      type="datetime-local"
      step="1"
      value={from}
      onchange={({ currentTarget }) => route.set({ time: currentTarget.value, offset: undefined })}
    />
  </Field>
</div>
{#if scan.error}<p class="notice warn" role="alert">{visible(scan.error)}</p>{/if}
{#if scan.parts}
  <div class="row">
    {#if isFiltered}
      <p class="muted" role="status">
        {plural(messages.length, 'match', 'matches')} in {count(scan.scanned)} scanned{scan.next
          ? `; ${count(Math.max(0, end - next))} to go`
          : ''}.
      </p>
      {#if scan.next}
        <button class="small" aria-disabled={scan.isBusy} onclick={() => scan.isBusy || scan.more()}>
          Continue scanning
        </button>
      {/if}
    {:else}
      <a class="button small" href={at(0)}>Oldest</a>
      <a class="button small" href={at((messages[0]?.offset ?? end) - PAGE)}>Previous</a>
      {#if next < end}<a class="button small" href={at(next)}>Next</a>{/if}
      <a class="button small" href={at(end - PAGE)}>Newest</a>
    {/if}
  </div>
  <StreamTable
    {vhost}
    {name}
    {messages}
    empty={scan.next ? 'No match so far.' : `The stream has no ${isFiltered ? 'matching ' : ''}messages from here on.`}
  />
{/if}
