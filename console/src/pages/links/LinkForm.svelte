<!-- @component Adds or edits a shovel, a federation upstream or a set. It never receives a stored password. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api } from '../../api';
  import { entriesOf, tableOf } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { LINK_SOURCE_LOSS } from '../../lib/losses';
  import { exists } from '../admin/request.svelte';
  import { changes, FIELDS, joined, split, type Definition, type HttpKeys } from './definition';
  import { KINDS } from './link';

  interface Props {
    vhost: string;
    kind: keyof typeof FIELDS;
    edited?: { id: string; name: string; definition: Definition; mayReadPasswords: boolean };
    onclose: () => void;
  }

  let { vhost, kind, edited, onclose }: Props = $props();

  const PATH = '/api/parameters/{component}/{vhost}/{name}';
  const URI = 'amqp://USER:PASSWORD@HOST/VHOST';
  const before = untrack(() => edited?.definition ?? {});
  const hasPasswords = /:\*\*\*@|password=\*\*\*|["/]\*\*\*"/.test(JSON.stringify(before));
  const {
    'dest-concurrency': concurrency,
    'dest-timeout': timeout,
    'dest-signature-secret': secret,
    'dest-headers': headers,
    ...rest
  } = before as HttpKeys;
  const isHttpUri = (uri: unknown): boolean => typeof uri === 'string' && /^https?:/i.test(uri);
  const form = $state({
    name: '',
    ...untrack(() => split(isHttpUri(before['dest-uri']) ? rest : before, FIELDS[kind])),
  });
  const http = $state({ concurrency, timeout, secret, headers: entriesOf(headers) });
  const isHttp = $derived(isHttpUri(form.fields['dest-uri']));

  async function add(value: Definition): Promise<void> {
    const key = { component: kind === 'shovel' ? kind : 'federation-upstream', vhost, name: form.name };
    if (await exists(api.get(PATH, key)))
      throw new Error(`The ${kind} ${key.name} already exists. Choose another name.`);
    await api.put(PATH, key, { value });
    toast(`Added ${key.name}.`);
  }

  async function save(): Promise<void> {
    const value = joined(form.fields, form.others);
    if (isHttp) {
      delete value['dest-queue'];
      value['dest-concurrency'] ??= http.concurrency ?? undefined;
      value['dest-timeout'] ??= http.timeout ?? undefined;
      value['dest-signature-secret'] ??= http.secret || undefined;
      if (http.headers.length) value['dest-headers'] ??= tableOf(http.headers);
    }
    if (kind === 'shovel')
      for (const uri of ['src-uri', 'dest-uri']) value[uri] ??= `amqp:///${encodeURIComponent(vhost)}`;
    if (edited) {
      await api.patch('/api/links/{vhost}/{id}', { vhost, id: edited.id }, { value: changes(before, value) });
      toast(`Saved ${edited.name}.`);
    } else await add(value);
    onclose();
  }
</script>

{#snippet field(label: string, key: string, hint: string)}
  {#if !Array.isArray(before[key])}
    <Field {label} {hint}>
      <input
        class="mono"
        required={!edited && !form.others && !key.endsWith('-uri')}
        autocomplete="off"
        spellcheck="false"
        bind:value={form.fields[key]}
      />
    </Field>
  {/if}
{/snippet}

<Dialog
  title={edited
    ? `Edit ${KINDS[kind]} ${edited.name}`
    : kind === 'shovel'
      ? 'Add a shovel'
      : 'Add a federation upstream'}
  wide={kind === 'shovel'}
  {onclose}
>
  <Form action={edited ? 'Save' : `Add ${kind}`} onsubmit={save} oncancel={onclose}>
    {#if !edited}
      <div class="fields">
        <Field label="Name">
          <input class="mono" required autocomplete="off" spellcheck="false" bind:value={form.name} />
        </Field>
        <VhostField bind:value={vhost} />
      </div>
    {/if}
    {#if kind === 'shovel'}
      {#each [['Source', 'src'], ['Destination', 'dest']] as [title, side] (side)}
        <div class="fields">
          {@render field(
            `${title} URI`,
            `${side}-uri`,
            `${URI}, ${side === 'dest' ? 'https://HOST/PATH, ' : ''}or empty for this virtual host`,
          )}
          {#if side === 'src' || !isHttp}{@render field(
              `${title} queue`,
              `${side}-queue`,
              'Declared if it is missing',
            )}{/if}
        </div>
      {/each}
      {#if isHttp}
        <div class="fields">
          <Field label="Concurrent requests" hint="With more than one, messages can arrive out of order">
            <input type="number" min="1" placeholder="1" bind:value={http.concurrency} />
          </Field>
          <Field label="Timeout in seconds">
            <input type="number" min="1" placeholder="30" bind:value={http.timeout} />
          </Field>
          <Field label="Signature secret" hint="Optional. Each request is signed with it">
            <input class="mono" autocomplete="off" spellcheck="false" bind:value={http.secret} />
          </Field>
        </div>
        <ArgumentsField label="Request headers" bind:entries={http.headers} />
      {/if}
    {:else if kind === 'upstream'}{@render field('URI', 'uri', URI)}{/if}
    <Field
      label={kind === 'upstream_set' ? 'Members' : 'Other keys'}
      hint="JSON, such as {kind === 'upstream_set' ? '[{"upstream": "east"}]' : '{"rate-limit": 100}'}"
    >
      <textarea class="mono" rows="5" spellcheck="false" bind:value={form.others}></textarea>
    </Field>
    <p class="muted">
      {#if edited && hasPasswords && !edited.mayReadPasswords}
        Another user entered its passwords. You can change the prefetch count, <code>reconnect-delay</code> and
        <code>rate-limit</code>. For any other change, enter each password in place of <code>***</code>; the link then
        runs with your permissions.
      {:else if edited}
        After a change it reconnects, and runs with your permissions.
        {#if hasPasswords}<code>***</code> keeps the stored {isHttp
            ? 'path or secret'
            : 'password, also for another host'}.{/if}
      {:else if kind === 'shovel'}
        The shovel starts at once, and also takes every later message until you delete it. To move only what a queue
        holds now, use its page.
      {:else}To use the upstream, add a policy with the key <code>federation-upstream</code>.{/if}
      {#if edited}{LINK_SOURCE_LOSS}{/if}
      {#if kind === 'upstream_set'}The upstream queues of a removed member are deleted with their messages.{/if}
    </p>
  </Form>
</Dialog>
