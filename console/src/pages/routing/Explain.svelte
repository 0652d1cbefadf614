<script lang="ts">
  import { untrack } from 'svelte';
  import { messageOf, rights, type Schema } from '../../api';
  import { entriesOf, tableOf } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Page from '../../components/Page.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { exchangeName, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { currentVhost } from '../../lib/vhosts.svelte';
  import NameField from '../exchanges/NameField.svelte';
  import PublishForm from '../messages/PublishForm.svelte';
  import Explanation from './Explanation.svelte';

  const vhost = $derived(currentVhost() ?? '/');
  const exchange = $derived(route.get('exchange').replace(/^amq\.default$/, ''));
  const headers = $derived(parsed(route.get('headers')));
  const question = $derived({
    vhost,
    exchange,
    key: route.get('key'),
    headers: Object.entries(headers),
  } as Schema['Question']);
  const may = rights(() => ({ vhost, exchange }));

  const filled = () => ({ exchange: route.get('exchange'), key: route.get('key'), entries: entriesOf(headers) });
  let form = $state(filled());
  let error = $state('');
  let isPublishing = $state(false);
  /** The address that the form last wrote or was filled from. */
  let shown = route.with({});

  function parsed(text: string): Record<string, unknown> {
    try {
      return { ...JSON.parse(text) };
    } catch {
      return {};
    }
  }

  function apply(): void {
    try {
      const table = tableOf(form.entries);
      route.set({
        exchange: form.exchange,
        key: form.key,
        headers: Object.keys(table).length ? JSON.stringify(table) : '',
      });
      [shown, error] = [route.with({}), ''];
    } catch (failure) {
      error = messageOf(failure);
    }
  }

  $effect(() => {
    if (route.with({}) !== shown) untrack(() => ([shown, form] = [route.with({}), filled()]));
  });

  $effect(() => {
    $state.snapshot(form);
    const timer = setTimeout(apply, 200);
    return () => clearTimeout(timer);
  });
</script>

<Page title="Explain a route" about="Shows where a message would go and why, without publishing it.">
  {#snippet actions()}
    {#if may.write && (exchange || question.key)}<button onclick={() => (isPublishing = true)}>
        Publish message
      </button>{/if}
  {/snippet}
  <section class="card" aria-label="Message">
    <div class="fields">
      <VhostField bind:value={() => vhost, (vhost) => route.set({ vhost })} />
      <NameField
        label="Exchange"
        {vhost}
        kind="exchanges"
        required={false}
        placeholder="(AMQP default)"
        bind:value={form.exchange}
      />
      <Field label="Routing key"><input class="mono" spellcheck="false" bind:value={form.key} /></Field>
    </div>
    <ArgumentsField label="Headers" bind:entries={form.entries} />
    {#if error}<p class="warn" role="status">{visible(error)}</p>{/if}
  </section>
  {#if exchange || question.key}
    <Explanation {question} />
  {:else}
    <p class="empty">Enter an exchange and a routing key to see which bindings match, and which nearly do.</p>
  {/if}
</Page>
{#if isPublishing}
  <Dialog title="Publish a message to {exchangeName(exchange)}" onclose={() => (isPublishing = false)}>
    <PublishForm {vhost} {exchange} routingKey={question.key} />
  </Dialog>
{/if}
