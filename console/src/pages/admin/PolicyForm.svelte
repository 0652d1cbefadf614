<!-- @component Adds a policy, or edits `existing`, with a preview of its effect. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import { entriesOf, tableOf, type Entry } from '../../components/arguments';
  import ArgumentsField from '../../components/ArgumentsField.svelte';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { duration, visible } from '../../lib/format';
  import { POLICY_LOSS } from '../../lib/losses';
  import { APPLY_TO, KEYS, losses, pathOf, objects, policiesOf, priorityToWin, targetOf } from './policy';
  import PolicyPreview from './PolicyPreview.svelte';
  import { requested } from './request.svelte';

  interface Props {
    vhost: string;
    operator: boolean;
    existing?: Schema['Policy'] | undefined;
    onclose: () => void;
  }

  let { vhost, operator, existing, onclose }: Props = $props();

  const before = untrack(() => existing);
  const kind = $derived(operator ? 'operator policy' : 'policy');
  let name = $state(before?.name ?? '');
  let pattern = $state(before?.pattern ?? '');
  let priority = $state<number | null>(before?.priority ?? 0);
  let entries = $state(entriesOf(before?.definition));
  let chosenTarget = $state(before?.['apply-to']);
  let notice = $state<HTMLElement>();
  const applyTo = $derived(chosenTarget ?? targetOf(entries.map((entry) => entry.name)));

  /** An entry that is still being typed is left out of the preview. */
  function complete(entry: Entry): Record<string, unknown> {
    try {
      return entry.text || /^(dead-letter-(exchange|routing-key)|alternate-exchange)$/.test(entry.name)
        ? tableOf([entry])
        : {};
    } catch {
      return {};
    }
  }

  function draftOf(definition: Record<string, unknown>) {
    return { vhost, name, policy: { pattern, 'apply-to': applyTo, priority: priority ?? 0, definition } };
  }

  async function examine({ vhost, name, policy }: ReturnType<typeof draftOf>) {
    // The server needs a name and a key, which the form may not have yet.
    const body = { ...policy, name: name || 'new', operator, definition: { layered: false, ...policy.definition } };
    const [preview, policies] = await Promise.all([
      api.post('/api/previews/policy/{vhost}', { vhost }, body),
      policiesOf(vhost, operator),
    ]);
    const replaces = !before && policies.some((one) => one.name === name);
    return { preview, replaces, winningPriority: await priorityToWin(vhost, operator, name, preview) };
  }

  const definition: Record<string, unknown> = $derived(Object.assign({}, ...entries.map(complete)));
  const effect = requested(() => (pattern || before ? draftOf(definition) : undefined), examine);
  const warnings = $derived(losses(definition));
  const verb = $derived(before ? 'Save' : effect.data?.replaces ? 'Replace' : 'Add');

  async function save(): Promise<void> {
    const draft = draftOf(tableOf(entries));
    // On a small screen, Enter can submit the form while the warning is out of view.
    const isOutOfView = (notice?.getBoundingClientRect().bottom ?? 0) > innerHeight;
    const shown = effect.data;
    // If only the preview fails, for example by its time limit, the policy can still be set.
    const now = await examine(draft).catch(() => undefined);
    if (isOutOfView || (now?.replaces && !shown?.replaces)) {
      effect.data = now;
      throw new Error('Nothing was changed yet. Read the warning above, then submit again.');
    }
    await api.put(pathOf(operator), { vhost, name, describe: true }, draft.policy);
    const applied = now && objects(now.preview.queues.winning, now.preview.exchanges.winning);
    toast(`Saved ${kind} ${name}.${applied ? ` It applies to ${applied}.` : ''}`);
    onclose();
  }
</script>

<Dialog title={before ? `Edit ${kind} ${before.name}` : `Add ${operator ? 'an' : 'a'} ${kind}`} wide {onclose}>
  <Form action="{verb} {kind}" danger={warnings.length > 0} onsubmit={save} oncancel={onclose}>
    <p class="notice">{POLICY_LOSS}</p>
    <div class="columns">
      <div class="stack">
        <div class="fields">
          {#if !before}
            <Field label="Name"><input class="mono" required spellcheck="false" bind:value={name} /></Field>
          {/if}
          <Field label="Pattern" hint="A regular expression, such as ^orders\.">
            <input class="mono" required={!before} spellcheck="false" bind:value={pattern} />
          </Field>
        </div>
        <div class="fields">
          {#if !before}<VhostField bind:value={vhost} />{/if}
          <Field label="Apply to">
            <select bind:value={() => applyTo, (value) => (chosenTarget = value)}>
              {#each Object.entries(APPLY_TO) as [value, title] (value)}<option {value}>{title}</option>{/each}
            </select>
          </Field>
          <Field label="Priority" hint="The highest one applies">
            <input type="number" min={Number.MIN_SAFE_INTEGER} max={Number.MAX_SAFE_INTEGER} bind:value={priority} />
          </Field>
        </div>
        <ArgumentsField label="Definition" suggestions={KEYS.filter((key) => key.operator || !operator)} bind:entries />
      </div>
      <section class="stack" aria-label="Preview">
        <h3>Matches at present</h3>
        {#if effect.data}
          <PolicyPreview
            preview={effect.data.preview}
            isLayered={entries.some((entry) => entry.name === 'layered' && entry.text === 'true')}
            winningPriority={effect.data.winningPriority}
            onraise={(raised) => (priority = raised)}
            onlayer={() =>
              (entries = [...entries.filter(({ name }) => name !== 'layered'), ...entriesOf({ layered: true })])}
          />
          {#if typeof definition['message-ttl'] === 'number'}
            <p class="notice">
              New messages are discarded or dead-lettered after {duration(definition['message-ttl'])} in the queue.
            </p>
          {/if}
        {:else if effect.error}
          <p class="notice warn" role="status">No preview: {visible(effect.error)}</p>
        {:else}
          <p class="muted">Enter a pattern to see the queues and exchanges that it matches.</p>
        {/if}
      </section>
    </div>
    {#if warnings.length || effect.data?.replaces}
      <p class="notice warn" role="alert" bind:this={notice}>
        {#if effect.data?.replaces}The {kind} {visible(name)} already exists and will be replaced.{/if}
        {warnings.join(' ')}
      </p>
    {/if}
  </Form>
</Dialog>
