<!-- @component Publishes a message to an exchange, and says whether it was routed. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import { entriesOf, tableOf, type Suggestion } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import Name from '../../components/Name.svelte';
  import { time } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { bytesOf, fieldsOf, textOf, type Message } from './payload';

  interface Props {
    vhost: string;
    exchange: string;
    routingKey?: string;
    /** A message whose payload and properties fill the form. */
    template?: Message;
  }

  let { vhost, exchange, routingKey = '', template }: Props = $props();

  const TEXTS = 'content_type content_encoding message_id correlation_id reply_to type app_id cluster_id'.split(' ');
  const PROPERTIES: Suggestion[] = [
    ...TEXTS.map((name) => ({ name, type: 'String' as const })),
    { name: 'priority', type: 'Number' as const, hint: '0 to 255' },
    { name: 'expiration', type: 'String' as const, hint: 'Milliseconds that the message may wait in a queue' },
    { name: 'timestamp', type: 'Number' as const, hint: 'Seconds since 1970' },
    { name: 'user_id', type: 'String' as const, hint: 'Must be your user name' },
  ].map((property) => ({ ...property, title: property.name }));

  /** These describe deliveries of the original, not of a copy. */
  const BROKER_HEADER = /^x-(death|(first|last)-death-\w+|(delivery|acquired|replay)-count)$/;

  const start = untrack(() => {
    const fields = template && fieldsOf(template);
    const { delivery_mode = template ? 1 : 2, ...properties } = fields?.properties ?? {};
    const text = template ? textOf(bytesOf(template), false) : '';
    // A text area would change carriage returns and hide other control characters.
    const isText = text !== undefined && !/[^\P{Cc}\n\t]|\p{Bidi_Control}/u.test(text);
    return { delivery_mode, properties, headers: fields?.headers, text: isText ? text : undefined };
  });

  let key = $derived(routingKey);
  let deliveryMode = $state(start.delivery_mode === 2 ? 2 : 1);
  let payload = $state(start.text ?? untrack(() => template?.payload ?? ''));
  let encoding = $state<Schema['PayloadEncoding']>(start.text === undefined ? 'base64' : 'string');
  let headers = $state(entriesOf(start.headers).filter(({ name }) => !BROKER_HEADER.test(name)));
  let properties = $state(entriesOf(start.properties));
  let result = $state.raw<{ routed: boolean; exchange: string; key: string; at: number }>();

  async function publish(): Promise<void> {
    result = undefined;
    const table = tableOf(headers);
    const all = { delivery_mode: deliveryMode, ...tableOf(properties), headers: headers.length ? table : undefined };
    const body = { routing_key: key, payload, payload_encoding: encoding, properties: all };
    const { routed } = await api.post('/api/exchanges/{vhost}/{name}/publish', { vhost, name: exchange }, body);
    result = { routed, exchange, key: body.routing_key, at: Date.now() };
  }
</script>

<Form action="Publish message" onsubmit={publish}>
  <div class="fields">
    <Field label="Routing key"><input class="mono" spellcheck="false" bind:value={key} /></Field>
    <Field label="Delivery mode">
      <select bind:value={deliveryMode}>
        <option value={2}>2 - Persistent</option>
        <option value={1}>1 - Non-persistent</option>
      </select>
    </Field>
    <Field label="Payload encoding">
      <select bind:value={encoding}>
        <option value="string">String</option>
        <option value="base64">Base64</option>
      </select>
    </Field>
  </div>
  <Field label="Payload"><textarea rows="6" spellcheck="false" bind:value={payload}></textarea></Field>
  <ArgumentsField label="Headers" bind:entries={headers} />
  <ArgumentsField label="Properties" suggestions={PROPERTIES} bind:entries={properties} />
  {#if result?.routed}
    <p class="notice ok" role="status">Message published and routed at {time(result.at).slice(11)}.</p>
  {:else if result}
    <p class="notice warn" role="status">
      <b>Message published, but not routed.</b>
      The routing key <Name text={result.key || '(empty)'} /> led to no queue.
      <a href={to.explain(vhost, result.exchange, result.key)}>Explain why</a>
    </p>
  {/if}
</Form>
