<!-- @component How far the readers of a stream, and its stored offsets, are behind. -->
<script lang="ts">
  import type { Live, Schema } from '../../api';
  import Loaded from '../../components/Loaded.svelte';
  import Table from '../../components/Table.svelte';
  import { count } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import StreamOffsets from '../streams/StreamOffsets.svelte';

  let { vhost, name, stream }: { vhost: string; name: string; stream: Live<Schema['StreamStatus']> } = $props();
</script>

<Loaded of={stream} what="stream">
  {#snippet children({ readers })}
    <Table
      label="Readers"
      rows={readers.map((reader, at) => ({ ...reader, at }))}
      key={({ at }) => String(at)}
      columns={[
        { title: 'Consumer tag', as: 'name', value: (one) => one.consumer_tag },
        { title: 'Name', as: 'name', value: (one) => one.name },
        {
          title: 'Connection',
          as: 'name',
          value: (one) => one.connection,
          href: (one) => (one.connection ? to.connection(one.connection) : undefined),
        },
        { title: 'State', value: (one) => (one.active ? 'Active' : 'Waiting') },
        { title: 'Next offset', as: count, value: (one) => one.next_offset },
        { title: 'Lag', as: count, value: (one) => one.lag },
      ]}
      empty="Nobody is reading this stream."
    />
  {/snippet}
</Loaded>
<StreamOffsets {vhost} stream={name} />
