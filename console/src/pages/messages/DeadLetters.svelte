<script lang="ts">
  import { liveList, type Schema } from '../../api';
  import List from '../../components/List.svelte';
  import Page from '../../components/Page.svelte';
  import { count } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';

  const list = liveList('/api/dead-letter-queues/{vhost}', () => ({ vhost: route.vhost }));
</script>

{#snippet contents({ has_dead_letters, messages_ready }: Schema['DeadLetterQueue'])}
  {#if has_dead_letters}<span class="badge dead">Dead letters</span>
  {:else if !messages_ready}<span class="muted">Empty</span>
  {:else if has_dead_letters === false}<span class="muted">First message is not a dead letter</span>
  {:else}<span class="muted">Not checked</span>{/if}
{/snippet}

{#snippet empty()}
  <p>No queue holds or receives dead letters.</p>
  <p>
    Give a queue a dead letter exchange, by argument or policy, to keep its rejected, expired and overflowing messages.
  </p>
{/snippet}

<Page
  title="Dead letters"
  about="Queues that hold or receive dead letters. Open one to see the causes and replay them."
>
  <List
    label="dead-letter queues"
    {list}
    key={({ vhost, name }) => `${vhost} ${name}`}
    columns={[
      { title: 'Queue', as: 'name', sort: 'name', value: (q) => q.name, href: (q) => to.deadLetters(q.vhost, q.name) },
      { title: 'Virtual host', as: 'name', sort: 'vhost', value: (q) => q.vhost, hidden: !showsVhosts() },
      { title: 'Contents', cell: contents },
      { title: 'Ready', as: count, sort: 'messages_ready', value: (q) => q.messages_ready },
      { title: 'Source queues', as: count, sort: 'sources', value: (q) => q.sources },
      { title: 'Consumers', as: count, sort: 'consumers', value: (q) => q.consumers },
    ]}
    {empty}
  />
</Page>
