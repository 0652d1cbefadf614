<!-- @component The latest value of the selected topic, and those received since it was selected. -->
<script lang="ts">
  import Details from '../../components/Details.svelte';
  import Name from '../../components/Name.svelte';
  import { bytes, time } from '../../lib/format';
  import Json from '../messages/Json.svelte';
  import { hex } from '../messages/payload';
  import PayloadPreview from './PayloadPreview.svelte';
  import { KEPT_BYTES } from './subscription.svelte';
  import type { Value } from './topic-tree.svelte';

  let { topic, values }: { topic: string; values: Value[] } = $props();

  const [latest, ...earlier] = $derived(values);
  const hexOf = (base64: string): string => hex(Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)));
</script>

<section class="card" aria-label="Selected topic">
  <h2><Name text={topic} /></h2>
  {#if latest}
    {#if latest.content}
      {#if latest.content.payload_encoding === 'base64'}
        <pre>{hexOf(latest.content.payload)}</pre>
      {:else}
        <pre><Json text={latest.content.payload} isCut={latest.payload_bytes > KEPT_BYTES} /></pre>
      {/if}
      {#if latest.payload_bytes > KEPT_BYTES}
        <p class="muted small">
          Only the first {bytes(KEPT_BYTES)} are shown. <code>menzil ctl mqtt_subscribe</code> prints more.
        </p>
      {/if}
    {:else}
      <p class="notice warn">To see the payload, you need read permission on the MQTT exchange and on this topic.</p>
    {/if}
    <Details
      items={[
        ['Received', latest.received_at ? time(latest.received_at) : undefined],
        ['Retained', latest.retain ? 'Yes' : 'No'],
        ['QoS', latest.qos],
        ['Size', bytes(latest.payload_bytes)],
      ]}
    />
    {#if latest.user_properties?.length}
      <h3>User properties</h3>
      <Details items={latest.user_properties.map(({ name, value }) => [name, value || '(empty)'])} />
    {/if}
    {#if earlier.length}
      <h3>Earlier values</h3>
      <Details items={[]}>
        {#each earlier as value, at (at)}
          <dt>{value.received_at ? time(value.received_at).slice(11) : 'Retained'}</dt>
          <dd><PayloadPreview message={value} /></dd>
        {/each}
      </Details>
    {/if}
  {:else}
    <p class="muted">This page has no message of this topic.</p>
  {/if}
</section>
