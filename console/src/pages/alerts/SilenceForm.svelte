<!-- @component Silences an alert for a time. -->
<script lang="ts">
  import { api } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import type { Alert } from './alert';

  let { alert, onclose }: { alert: Alert; onclose: () => void } = $props();

  const DURATIONS = { '15 minutes': 900, '1 hour': 3600, '8 hours': 28_800, '1 day': 86_400, '7 days': 604_800 };

  const form = $state({ seconds: 3600, reason: '', isForAll: false });

  async function save(): Promise<void> {
    // The last part of the key of an alert on readings is the device.
    const key = form.isForAll ? alert.key.replace(/:[^:]*$/, '') : alert.key;
    await api.put(
      '/api/alerts/silences/{alert}',
      { alert: key },
      { seconds: form.seconds, reason: form.reason || undefined },
    );
    toast('Silenced the alert.');
    onclose();
  }
</script>

<Dialog title="Silence an alert" {onclose}>
  <Form action="Silence" onsubmit={save} oncancel={onclose}>
    <p>{visible(alert.text)}</p>
    <div class="fields">
      <Field label="Duration">
        <select bind:value={form.seconds}>
          {#each Object.entries(DURATIONS) as [title, seconds] (title)}<option value={seconds}>{title}</option>{/each}
        </select>
      </Field>
      <Field label="Reason" hint="Optional."><input bind:value={form.reason} /></Field>
    </div>
    {#if alert.kind === 'reading'}
      <label class="check">
        <input type="checkbox" bind:checked={form.isForAll} /> Silence this alert for all devices of the collection
      </label>
    {/if}
    <p class="muted">The alert stays in this list, but is not sent to <code>alert_url</code> during that time.</p>
  </Form>
</Dialog>

<style>
  p {
    overflow-wrap: anywhere;
  }
</style>
