<!-- @component Edits the settings that can change while the node runs. Only changed fields are sent. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { bytes } from '../../lib/format';

  interface Props {
    clusterName: string;
    logLevel: string;
    watermarks: Schema['Watermarks'];
    onclose: () => void;
  }

  let { clusterName, logLevel, watermarks, onclose }: Props = $props();

  const UNITS = { GiB: 2 ** 30, GB: 1e9, MiB: 2 ** 20, MB: 1e6, B: 1 };

  function exactSize(size: number): string {
    const [unit, factor] = Object.entries(UNITS).find(([, factor]) => size % factor === 0) ?? ['B', 1];
    return `${size / factor} ${unit}`;
  }

  const before = untrack(() => ({
    name: clusterName,
    level: logLevel,
    memory: watermarks.memory_high_watermark,
    disk: exactSize(watermarks.disk_free_limit),
  }));
  let fields = $state({ ...before });

  async function save(): Promise<void> {
    const changed = (key: keyof typeof before) => (fields[key] === before[key] ? undefined : fields[key].trim());
    const [name, level, memory, disk] = [changed('name'), changed('level'), changed('memory'), changed('disk')];
    if (memory !== undefined || disk !== undefined) {
      await api.put('/api/watermarks', {}, { memory_high_watermark: memory, disk_free_limit: disk });
    }
    if (level !== undefined) await api.put('/api/log-level', {}, { level });
    if (name !== undefined) await api.put('/api/cluster-name', {}, { name });
    toast('Saved the settings.');
    onclose();
  }
</script>

<Dialog title="Node settings" {onclose}>
  <Form action="Save settings" onsubmit={save} oncancel={onclose}>
    <Field label="Cluster name" hint="Reported to clients and tools">
      <input required spellcheck="false" bind:value={fields.name} />
    </Field>
    <Field
      label="Memory high watermark"
      hint="A size such as 2 GiB, or a fraction of total memory such as 0.6. Publishers are blocked above it; {bytes(
        watermarks.memory_used,
      )} is in use."
    >
      <input required spellcheck="false" bind:value={fields.memory} />
    </Field>
    <Field
      label="Free disk space limit"
      hint="A size such as 500 MB. Publishers are blocked below it; {bytes(watermarks.disk_free)} is free."
    >
      <input required spellcheck="false" bind:value={fields.disk} />
    </Field>
    <Field label="Log level">
      <select bind:value={fields.level}>
        {#each ['error', 'warn', 'info', 'debug'] as level (level)}<option>{level}</option>{/each}
      </select>
    </Field>
    <p class="muted">The cluster name is stored. The other settings last until the node restarts.</p>
  </Form>
</Dialog>
