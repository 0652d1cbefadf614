<!-- @component Sets the limits of a virtual host or user. Without an `owner`, it asks for one. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { currentVhost } from '../../lib/vhosts.svelte';
  import { LIMITS, OWNER, setLimit, type Amounts, type Kind } from './limits.svelte';
  import NameField from './NameField.svelte';

  let {
    kind,
    owner,
    value = {},
    onclose,
  }: { kind: Kind; owner?: string; value?: Amounts; onclose: () => void } = $props();

  const before = untrack(() => value);
  let name = $state(untrack(() => owner ?? (kind === 'vhost' ? currentVhost() : '') ?? ''));
  let limits = $state<Record<string, number | null | undefined>>({ ...before });

  async function save(): Promise<void> {
    const changed = Object.keys(LIMITS[kind]).filter((limit) => (limits[limit] ?? undefined) !== before[limit]);
    if (owner === undefined && !changed.length) throw new Error('Enter at least one limit.');
    for (const limit of changed) await setLimit(kind, name, limit, limits[limit] ?? undefined);
    toast(`Saved the limits of ${name}.`);
    onclose();
  }
</script>

<Dialog title={owner === undefined ? `Set ${OWNER[kind].toLowerCase()} limits` : `Limits of ${owner}`} {onclose}>
  <Form action="Save limits" onsubmit={save} oncancel={onclose}>
    {#if owner === undefined && kind === 'vhost'}
      <VhostField bind:value={name} />
    {:else if owner === undefined}
      <NameField label="User" search={(query) => api.get('/api/users', query)} bind:value={name} />
    {/if}
    <div class="fields">
      {#each Object.entries(LIMITS[kind]) as [limit, title] (limit)}
        <Field label="Max {title.toLowerCase()}">
          <input
            type="number"
            min="-1"
            max={Number.MAX_SAFE_INTEGER}
            placeholder={owner === undefined ? 'Unchanged' : 'No limit'}
            bind:value={limits[limit]}
          />
        </Field>
      {/each}
    </div>
    <p class="muted">
      At a limit, new ones are refused and existing ones stay. A limit of 0 refuses all.
      {#if kind === 'vhost'}At the limit on bytes, publishers wait, and no message is deleted.{/if}
    </p>
  </Form>
</Dialog>
