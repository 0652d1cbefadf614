<!-- @component Imports a definitions file after showing what it would change. -->
<script lang="ts">
  import { address, session, type Schema } from '../../api';
  import { jsonOf } from '../../api/http';
  import { stream } from '../../api/stream.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import Table from '../../components/Table.svelte';
  import { attempt, toast } from '../../lib/feedback.svelte';
  import { count, plural, visible } from '../../lib/format';
  import { POLICY_LOSS } from '../../lib/losses';
  import { route } from '../../lib/route.svelte';
  import { masked } from './link';
  import { requested } from './request.svelte';
  import ScopeField from './ScopeField.svelte';

  let vhost = $derived(route.vhost ?? '');
  let files = $state<FileList>();
  /** A copy of the file's bytes, so that the import sends exactly what was checked. */
  let file = $state.raw<{ id: number; name: string; body: ArrayBuffer }>();

  const input = $derived(file && { vhost, id: file.id });
  const dryRun = requested(
    () => input,
    async (checked) => ({ checked, ...(await jsonOf<Schema['ImportPreview']>(await send(checked.vhost, true))) }),
  );
  const preview = $derived(JSON.stringify(dryRun.data?.checked) === JSON.stringify(input) ? dryRun.data : undefined);
  const total = (status: 'created' | 'changed'): number =>
    preview?.kinds.reduce((sum, kind) => sum + kind[status].count, 0) ?? 0;

  function send(vhost: string, isDryRun: boolean): Promise<Response> {
    const path = address('/api/definitions/{vhost}', { vhost: vhost || undefined, dry_run: isDryRun || undefined });
    return session.send(path, { method: 'POST', body: file?.body });
  }

  async function read(chosen: File | undefined): Promise<void> {
    file = undefined;
    if (chosen) file = { id: performance.now(), name: chosen.name, body: await chosen.arrayBuffer() };
  }

  async function run(): Promise<void> {
    const summary = `Imported ${file?.name}: ${count(total('created'))} created, ${count(total('changed'))} changed.`;
    await send(vhost, false);
    [file, files] = [undefined, new DataTransfer().files];
    stream.reopen();
    toast(summary);
  }

  function names(entries: Schema['ImportEntries']): string {
    const shown = entries.items.map(({ name, vhost }) => (vhost ? `${name} (${vhost})` : name));
    return (
      visible(shown.join(', ')) +
      (entries.count > shown.length ? ` and ${count(entries.count - shown.length)} more` : '')
    );
  }
</script>

{#snippet listed({ created, changed }: Schema['ImportKind'])}
  {#if changed.count}<div><span class="warn">Changes</span> <bdi class="mono">{names(changed)}</bdi></div>{/if}
  {#if created.count}<div><span class="ok">Creates</span> <bdi class="mono">{names(created)}</bdi></div>{/if}
{/snippet}

<section class="card">
  <h2>Import</h2>
  <Form action="Import definitions" disabled={!preview} onsubmit={run}>
    <div class="fields">
      <Field label="Definitions file">
        <input
          type="file"
          accept=".json,application/json"
          bind:files
          onchange={(event) => attempt(() => read(event.currentTarget.files?.[0]))}
        />
      </Field>
      <ScopeField label="Import into" all="As named in the file" bind:value={vhost} />
    </div>
    {#if preview}
      <p role="status">
        <b>This import creates {plural(total('created'), 'definition')} and changes {count(total('changed'))}.</b>
        Passwords, permissions, policies, links and ingest rules take effect at once, which can discard messages and documents.
      </p>
      <p class="notice">{POLICY_LOSS}</p>
      <Table
        label="Differences"
        rows={preview.kinds}
        key={({ kind }) => kind}
        columns={[
          { title: 'Kind', value: ({ kind }) => kind.replace('_', ' ').replace('vhosts', 'virtual hosts') },
          { title: 'New', as: count, value: ({ created }) => created.count, tone: () => 'ok' },
          { title: 'Changed', as: count, value: ({ changed }) => changed.count, tone: () => 'warn' },
          { title: 'Unchanged', as: count, value: ({ unchanged }) => unchanged.count },
          { title: 'Names', cell: listed },
        ]}
        empty="The file has no definitions."
      />
      {#each preview.ignored as { what, count: number, why }, at (at)}
        <p class="notice warn">No effect: {visible(what)} ({count(number)}): {why}.</p>
      {/each}
    {:else if dryRun.error}
      <p class="notice lost" role="alert">This file cannot be imported: {visible(masked(dryRun.error), true)}</p>
    {:else}
      <p class="muted">
        {file ? 'Checking the file…' : 'Choose a file to see what it would change before you import it.'}
      </p>
    {/if}
  </Form>
</section>
