<!-- @component Sets a permission or topic permission. It asks for whatever `given` lacks. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import { RIGHTS_LOSS } from '../../lib/losses';
  import { currentVhost } from '../../lib/vhosts.svelte';
  import NameField from './NameField.svelte';
  import PatternFields from './PatternFields.svelte';
  import { exists, requested } from './request.svelte';

  interface Props {
    isTopic: boolean;
    given: Partial<Schema['Permission'] & Schema['TopicPermission']>;
    onclose: () => void;
  }

  let { isTopic, given, onclose }: Props = $props();

  const before = untrack(() => given);
  const isNew = before.read === undefined;
  const kind = $derived(isTopic ? 'topic permission' : 'permission');
  let user = $state(before.user ?? '');
  let vhost = $state(before.vhost ?? currentVhost() ?? '');
  let exchange = $state(before.exchange ?? 'amq.topic');
  let patterns = $state({ configure: before.configure ?? '', write: before.write ?? '', read: before.read ?? '' });

  const replaces = requested(
    () => (isNew && user ? { vhost, user, exchange } : undefined),
    ({ exchange, ...key }) =>
      exists(
        isTopic
          ? api.get('/api/topic-permissions/{vhost}/{user}/{exchange}', { ...key, exchange })
          : api.get('/api/permissions/{vhost}/{user}', key),
      ),
  );

  async function save(): Promise<void> {
    if (!(await exists(api.get('/api/users/{user}', { user })))) throw new Error(`There is no user named ${user}.`);
    const { write, read } = patterns;
    if (isTopic) await api.put('/api/topic-permissions/{vhost}/{user}', { vhost, user }, { exchange, write, read });
    else await api.put('/api/permissions/{vhost}/{user}', { vhost, user }, patterns);
    toast(`Set the ${kind} of ${user} in ${vhost}.`);
    onclose();
  }
</script>

<Dialog
  title="Set a {kind}{before.user ? ` for ${before.user}` : ''}{isNew && before.user ? '' : ` in ${vhost}`}"
  {onclose}
>
  <Form action="Set {kind}" onsubmit={save} oncancel={onclose}>
    {#if before.user === undefined}
      <NameField label="User" search={(query) => api.get('/api/users', query)} bind:value={user} />
    {/if}
    {#if before.vhost === undefined}<VhostField bind:value={vhost} />{/if}
    {#if isTopic}
      {#if isNew}
        <NameField
          label="Topic exchange"
          scope={vhost}
          search={(query) => api.get('/api/exchanges/{vhost}', { vhost, ...query })}
          bind:value={exchange}
        />
      {/if}
      <Field label="Write regexp" hint="The routing keys that the user may publish with">
        <input class="mono" placeholder="Empty allows nothing" spellcheck="false" bind:value={patterns.write} />
      </Field>
      <Field label="Read regexp" hint="The binding keys that the user may bind or subscribe with">
        <input class="mono" placeholder="Empty allows nothing" spellcheck="false" bind:value={patterns.read} />
      </Field>
      <p class="muted">
        Applies to <bdi class="mono">{visible(exchange)}</bdi>. Patterns can contain
        <code>{'{username}'}</code>, <code>{'{vhost}'}</code> and <code>{'{client_id}'}</code>.
      </p>
    {:else}
      <PatternFields {vhost} bind:patterns />
    {/if}
    {#if isTopic || !isNew || replaces.data}
      <p class="muted">
        Narrower patterns apply at once. A connected MQTT client can lose the queued messages of forbidden topics, and
        exclusive and transient auto-delete queues are deleted with their messages if they lose their clients.
      </p>
    {/if}
    <p class="muted">{RIGHTS_LOSS}</p>
    {#if replaces.data}<p class="notice warn" role="status">This replaces the user's existing {kind}.</p>{/if}
  </Form>
</Dialog>
