<!-- @component Publishes an edited copy of a message. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { rights } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import { visible } from '../../lib/format';
  import { deathsOf, type Message } from './payload';
  import PublishForm from './PublishForm.svelte';

  let { vhost, queue, message, onclose }: { vhost: string; queue: string; message: Message; onclose: () => void } =
    $props();

  const mayDefault = rights(() => ({ vhost, exchange: '' }));
  const mayOriginal = rights(() => ({ vhost, exchange: message.exchange }));
  const destinations = untrack(() => {
    const [origin, { exchange, routing_key: key }] = [deathsOf(message)[0]?.queue, message];
    return [
      ...(origin ? [{ title: `Original queue ${origin}`, exchange: '', key: origin, may: mayDefault }] : []),
      { title: 'This queue', exchange: '', key: queue, may: mayDefault },
      ...(exchange ? [{ title: `Exchange ${exchange}`, exchange, key, may: mayOriginal }] : []),
    ];
  });
  const allowed = $derived(destinations.filter(({ may }) => may.write));
  let chosen = $state('');
  const destination = $derived(allowed.find(({ title }) => title === chosen) ?? allowed[0]);
</script>

<Dialog title="Edit and publish" {onclose}>
  {#if destination}
    <Field label="Publish to" hint="This publishes a new message. The original stays in the queue.">
      <select value={destination.title} onchange={(event) => (chosen = event.currentTarget.value)}>
        {#each allowed as { title } (title)}<option value={title}>{visible(title)}</option>{/each}
      </select>
    </Field>
    <PublishForm {vhost} exchange={destination.exchange} routingKey={destination.key} template={message} />
  {:else}
    <p class="muted">Publishing needs write permission on the default exchange or on the message's exchange.</p>
  {/if}
</Dialog>
