<!-- @component Publishes an MQTT message. Deleting a retained message is confirmed first. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { confirm } from '../../lib/feedback.svelte';
  import { time } from '../../lib/format';

  let { vhost, selected }: { vhost: string; selected: string } = $props();

  let topic = $derived(selected);
  let payload = $state('');
  let encoding = $state<Schema['PayloadEncoding']>('string');
  let qos = $state(1);
  let retain = $state(false);
  const properties = $state<Schema['UserProperty'][]>([]);
  let result = $state.raw<{ routed?: boolean | null; at: number }>();

  async function send(): Promise<void> {
    const body = { topic, payload, payload_encoding: encoding, qos, retain, user_properties: properties };
    result = { ...(await api.post('/api/mqtt/publish/{vhost}', { vhost }, body)), at: Date.now() };
  }

  async function publish(): Promise<void> {
    result = undefined;
    if (payload || !retain) return send();
    confirm({
      title: 'Delete the retained message?',
      text: `An empty retained message deletes that of ${topic}, and subscribers receive it. It cannot be undone.`,
      action: 'Publish and delete',
      run: send,
    });
  }
</script>

<section class="card" aria-label="Publish">
  <h2>Publish</h2>
  <Form action="Publish message" onsubmit={publish}>
    <Field label="Topic"><input class="mono" spellcheck="false" required bind:value={topic} /></Field>
    <Field label="Payload"><textarea rows="3" spellcheck="false" bind:value={payload}></textarea></Field>
    <div class="fields">
      <Field label="Payload encoding">
        <select bind:value={encoding}>
          <option value="string">String</option>
          <option value="base64">Base64</option>
        </select>
      </Field>
      <Field label="QoS">
        <select bind:value={qos}>
          {#each ['At most once', 'At least once', 'Exactly once'] as title, level (level)}
            <option value={level}>{level} - {title}</option>
          {/each}
        </select>
      </Field>
    </div>
    {#each properties as property, at (property)}
      <div class="row property">
        <input class="mono" aria-label="Name of user property {at + 1}" placeholder="Name" bind:value={property.name} />
        <input
          class="mono"
          aria-label="Value of user property {at + 1}"
          placeholder="Value"
          bind:value={property.value}
        />
        <button
          type="button"
          class="quiet small"
          aria-label="Remove user property {at + 1}"
          onclick={() => properties.splice(at, 1)}
        >
          ✕
        </button>
      </div>
    {/each}
    <div class="row">
      <label class="check">
        <input type="checkbox" bind:checked={retain} /> Retain, replacing the retained message
      </label>
      <button type="button" class="small end" onclick={() => properties.push({ name: '', value: '' })}>
        Add user property
      </button>
    </div>
    {#if result}
      <p class="notice {result.routed === false ? 'warn' : 'ok'}" role="status">
        Published at {time(result.at).slice(11)}{result.routed === false
          ? ', but no subscription or binding matches the topic'
          : ''}.
      </p>
    {/if}
  </Form>
</section>

<style>
  .property input {
    flex: 1 1 0;
  }
</style>
