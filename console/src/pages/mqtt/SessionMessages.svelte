<!-- @component The messages that wait for an MQTT client. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import Table from '../../components/Table.svelte';
  import { bytes, plural, visible } from '../../lib/format';
  import BacklogMessage from '../messages/BacklogMessage.svelte';
  import { preview } from '../messages/payload';
  import { Scan } from '../messages/scan.svelte';

  let { vhost, clientId }: { vhost: string; clientId: string } = $props();

  const read = (options: object): Promise<Schema['BacklogPage']> =>
    api.get('/api/mqtt/sessions/{vhost}/{client_id}/messages', { vhost, client_id: clientId, ...options });
  const scan = new Scan((after) => read({ after, count: 25, truncate: 256, encoding: 'base64' }));
  const messages = $derived(scan.parts?.flatMap((part) => part.messages) ?? []);
  const withheld = $derived(scan.parts?.reduce((sum, part) => sum + part.withheld, 0) ?? 0);
  let shown = $state<string>();
</script>

{#snippet payload(message: Schema['BacklogMessage'])}
  <bdi class="mono muted" dir="ltr">{preview(message).slice(0, 60) || '(empty payload)'}</bdi>
{/snippet}

{#snippet view({ id }: Schema['BacklogMessage'])}
  <button aria-label="View message {id}" onclick={() => (shown = id)}>View</button>
{/snippet}

<section class="card">
  <div class="row">
    <h2>Waiting messages</h2>
    <button class="small end" onclick={() => scan.restart()}>Refresh</button>
  </div>
  {#if scan.error}
    <p class="notice warn">{visible(scan.error)}</p>
  {:else}
    <Table
      label="Waiting messages"
      rows={messages}
      key={({ id }) => id}
      columns={[
        { title: 'Topic', as: 'name', value: (message) => message.topic },
        { title: 'QoS', value: (message) => `${message.qos}${message.attempted ? ', in flight' : ''}` },
        { title: 'Payload', cell: payload },
        { title: 'Size', as: bytes, value: (message) => message.payload_bytes },
        { title: '', cell: view },
      ]}
      empty={scan.parts ? 'No messages to show.' : 'Loading…'}
    />
    {#if withheld}<p class="muted">Not shown: {plural(withheld, 'message')} on topics that you may not read.</p>{/if}
    {#if scan.next}
      <button aria-disabled={scan.isBusy} onclick={() => scan.isBusy || scan.more()}>Show more</button>
    {/if}
  {/if}
</section>
{#if shown}<BacklogMessage {vhost} id={shown} {read} onclose={() => (shown = undefined)} />{/if}
