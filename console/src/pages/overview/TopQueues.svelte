<script lang="ts">
  import type { Live, Result, Schema } from '../../api';
  import Table from '../../components/Table.svelte';
  import { count, growth } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';

  interface Props {
    title: string;
    list: Live<Result<'get', '/api/queues/{vhost}'>>;
    /** Queues for which this is not positive are left out. */
    by: (queue: Schema['Queue']) => number | undefined;
    empty: string;
  }

  let { title, list, by, empty }: Props = $props();

  const rows = $derived(
    list.data && 'items' in list.data ? list.data.items.filter((queue) => (by(queue) ?? 0) > 0) : [],
  );
</script>

<section class="card">
  <h2>{title}</h2>
  <Table
    label={title}
    {rows}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      { title: 'Queue', as: 'name', value: (queue) => queue.name, href: (queue) => to.queue(queue.vhost, queue.name) },
      { title: 'Virtual host', as: 'name', value: (queue) => queue.vhost, hidden: !showsVhosts() },
      { title: 'Consumers', as: count, value: (queue) => queue.consumers },
      { title: 'Messages', as: count, value: (queue) => queue.messages },
      { title: 'Growth', as: growth, value: (queue) => queue.growth_rate },
    ]}
    empty={list.error || list.missing ? 'Unknown.' : list.data ? empty : 'Loading…'}
  />
</section>
