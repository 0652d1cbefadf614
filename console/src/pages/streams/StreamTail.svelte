<!-- @component The newest messages of a stream as they arrive. Another filter needs a new instance. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api } from '../../api';
  import { plural, visible } from '../../lib/format';
  import StreamTable from './StreamTable.svelte';
  import { Tail } from './tail.svelte';

  interface Props {
    vhost: string;
    name: string;
    end: number;
    /** The filter and format of each request. */
    options: object;
    isFiltered: boolean;
  }

  let { vhost, name, end, options, isFiltered }: Props = $props();

  const tail = new Tail(
    () => end,
    untrack(() => (isFiltered ? 1000 : 100)),
    (offset, count) =>
      api.get('/api/queues/{vhost}/{name}/stream/messages', { vhost, name, ...options, offset: String(offset), count }),
  );
</script>

<p class="muted">
  The newest messages are at the top.
  {#if tail.skipped}{plural(tail.skipped, 'message')} arrived too fast to be read here.{/if}
</p>
{#if tail.error}<p class="notice warn" role="alert">{visible(tail.error)}</p>{/if}
<StreamTable {vhost} {name} messages={tail.messages} empty="Waiting for {isFiltered ? 'a match' : 'a message'}…" />
