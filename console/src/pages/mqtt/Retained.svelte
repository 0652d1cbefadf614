<script lang="ts">
  import { live, session, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Filter from '../../components/Filter.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { attempt } from '../../lib/feedback.svelte';
  import { bytes, time, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { currentVhost, showsVhosts } from '../../lib/vhosts.svelte';
  import PayloadPreview from './PayloadPreview.svelte';
  import { deleteRetained, isFilter } from './retained';
  import RetainedMessage from './RetainedMessage.svelte';

  type Message = Schema['RetainedMessage'];

  const PREVIEW_BYTES = 64;

  const vhost = $derived(currentVhost());
  const filter = $derived(route.get('q') || '#');
  const after = $derived(route.get('after'));
  const topic = $derived(route.get('topic'));
  const isValid = $derived(isFilter(filter));
  const page = live('/api/mqtt/retained/{vhost}', () =>
    vhost === undefined || !isValid ? undefined : { vhost, filter, after, page_size: 50, truncate: PREVIEW_BYTES },
  );
  const mayDelete = $derived(session.has('administrator'));

  const remove = (matching: string): Promise<void> => attempt(() => deleteRetained(vhost ?? '', matching));
</script>

{#snippet preview(message: Message)}<PayloadPreview {message} />{/snippet}

{#snippet buttons({ topic }: Message)}
  <button class="danger" aria-label="Delete {visible(topic)}" onclick={() => remove(topic)}>Delete</button>
{/snippet}

{#snippet empty()}
  {#if after}
    <p>There are no further topics.</p>
  {:else if filter === '#'}
    <p>
      There are no retained messages. A topic appears here when an MQTT client publishes to it with the retain flag.
    </p>
  {:else}
    <p>
      No retained topic matches this filter. <code>+</code> matches one level, and a final <code>#</code> all the rest.
    </p>
    {#if !filter.endsWith('#')}
      {const below = $derived(`${filter.replace(/\/$/, '')}/#`)}
      <a class="button" href={route.with({ q: below })}>Try {visible(below)}</a>
    {/if}
  {/if}
{/snippet}

<Page
  title="Retained topics"
  about="The last retained message of each MQTT topic{showsVhosts()
    ? ` in virtual host ${visible(vhost ?? '')}`
    : ''}. New subscribers receive it at once."
>
  {#snippet actions()}
    {#if mayDelete && page.data?.items.length && !page.error}
      <button class="danger" onclick={() => remove(filter)}>Delete all{filter === '#' ? '' : ' matching'}</button>
    {/if}
  {/snippet}
  <div class="row">
    <Filter label="Topic filter, such as a/+/#" resets="after" />
    <div class="row end">
      {#if after}<a class="button small" href={route.with({ after: undefined })}>First page</a>{/if}
      {#if page.data?.next}<a class="button small" href={route.with({ after: page.data.next })}>Next</a>{/if}
    </div>
  </div>
  {#if isValid}
    <Loaded of={page} what="virtual host">
      {#snippet children({ items })}
        <Table
          label="Retained topics"
          rows={items}
          key={(m) => m.topic}
          columns={[
            { title: 'Topic', as: 'name', value: (m) => m.topic, href: (m) => route.with({ topic: m.topic }) },
            { title: 'Payload', cell: preview },
            { title: 'Size', as: bytes, value: (m) => m.payload_bytes },
            { title: 'QoS', value: (m) => String(m.qos) },
            {
              title: 'Expires',
              value: (m) => m.expires_at && time(m.expires_at),
              hidden: !items.some((m) => m.expires_at),
            },
            { title: '', cell: buttons, hidden: !mayDelete },
          ]}
          {empty}
        />
      {/snippet}
    </Loaded>
  {:else}
    <p class="notice warn" role="alert">
      This is not a topic filter: <code>+</code> must be a whole level, and <code>#</code> the whole last level.
    </p>
  {/if}
</Page>
{#if topic && vhost !== undefined}
  <Dialog title={topic} onclose={() => route.set({ topic: undefined })}><RetainedMessage {vhost} {topic} /></Dialog>
{/if}
