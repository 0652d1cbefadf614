<!-- @component The last unroutable messages of an exchange. One can be opened to see its properties and body. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Table from '../../components/Table.svelte';
  import { bytes, time } from '../../lib/format';
  import { href, to } from '../../lib/route.svelte';
  import Json from '../messages/Json.svelte';

  type Sample = Schema['UnroutableMessage'];

  let { vhost, exchange, samples }: { vhost: string; exchange: string; samples: Sample[] } = $props();

  let opened = $state.raw<Sample>();

  const publisher = (sample: Sample) => sample.connection_name ?? sample.connection;
  const connectionHref = ({ connection }: Sample) => (connection ? to.connection(connection) : undefined);
  const preview = ({ payload, payload_encoding }: Sample): string =>
    payload_encoding === 'base64' ? '(binary)' : payload.length > 32 ? `${payload.slice(0, 31)}…` : payload;
</script>

{#snippet open(sample: Sample)}<button onclick={() => (opened = sample)}>Open</button>{/snippet}

<Table
  label="Samples"
  rows={samples}
  key={({ at, routing_key }) => `${at} ${routing_key}`}
  columns={[
    { title: 'Time', value: ({ at }) => time(at) },
    { title: 'Routing key', as: 'name', value: (s) => s.routing_key },
    { title: 'Outcome', value: (s) => s.outcome },
    { title: 'Connection', as: 'name', value: publisher, href: connectionHref },
    { title: 'User', as: 'name', value: (s) => s.user },
    { title: 'Payload', as: 'name', value: preview },
    { title: '', cell: open },
  ]}
  empty="There are no samples."
/>
{#if opened}
  {const { headers, ...properties } = $derived(opened.properties ?? { properties: 'larger than 2 KiB, not kept' })}
  <Dialog title="Unroutable message" onclose={() => (opened = undefined)}>
    <Details
      items={[
        ['Time', time(opened.at)],
        ['Routing key', opened.routing_key],
        ['Connection', publisher(opened), connectionHref(opened)],
        ['User', opened.user],
        ...Object.entries(properties),
        ['headers', headers],
        ['Size', bytes(opened.payload_bytes)],
      ]}
    />
    <h3>
      Payload{opened.payload_bytes > 1024 ? ', first KiB' : ''}{opened.payload_encoding === 'base64' ? ' (Base64)' : ''}
    </h3>
    <pre><Json text={opened.payload} isCut={opened.payload_bytes > 1024} /></pre>
    <div>
      <a
        class="button"
        href={href(['explain'], { vhost, exchange, key: opened.routing_key, headers: JSON.stringify(headers) })}
      >
        Explain its route
      </a>
    </div>
  </Dialog>
{/if}
