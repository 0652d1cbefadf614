<!-- @component Shows what an unsaved ingest rule makes of a sample message. It stores nothing. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Advice from '../../components/Advice.svelte';
  import Field from '../../components/Field.svelte';
  import Table from '../../components/Table.svelte';
  import { measured, plural, time, visible } from '../../lib/format';
  import { requested } from '../admin/request.svelte';
  import Json from '../messages/Json.svelte';
  import type { Rule } from './collection';
  import { PAGE_ROWS, post } from './query.svelte';
  import { membersOf, partsOf } from './rows';

  let { vhost, rule }: { vhost: string; rule: Rule } = $props();

  const sample = $state({ topic: '', payload: '' });
  // By default, the wildcards of the rule's filter are filled in.
  const example = $derived((rule.topic ?? rule.binding_key ?? '#').replace(/[+*#]/g, 'a'));
  const preview = requested(
    () => (sample.payload ? { rule, topic: sample.topic || example, payload: sample.payload } : undefined),
    async (body) => {
      const { json } = await post('/api/previews/ingest-rule/{vhost}', { vhost }, JSON.stringify(body));
      const [first] = partsOf(new Map(membersOf(json)).get('documents') ?? '');
      return { ...(JSON.parse(json) as Schema['IngestPreview']), first };
    },
  );
</script>

<Field label="Sample payload" hint="Optional. Paste a message to see what this rule makes of it. It is not stored.">
  <textarea class="mono" rows="2" spellcheck="false" bind:value={sample.payload}></textarea>
</Field>
{#if sample.payload}
  <Field label="Sample topic or routing key">
    <input
      class="mono"
      spellcheck="false"
      autocapitalize="off"
      placeholder={example}
      bind:value={sample.topic}
      onkeydown={(event) => event.key === 'Enter' && event.preventDefault()}
    />
  </Field>
  <section class="stack" aria-label="Preview">
    {#if preview.error}
      <p class="notice warn">There is no preview: {visible(preview.error)}</p>
    {:else if preview.data}
      {const { matches, document_count, readings, notes, first } = $derived(preview.data)}
      <p>
        {matches ? 'The rule stores' : 'If the topic matched, the rule would store'}
        {plural(document_count, 'document')}{document_count > 1 ? ', of which this is the first' : ''}:
      </p>
      {#if first}<pre><Json text={first} /></pre>{/if}
      {#each notes as note, at (at)}<p class="notice warn"><Advice text={note} /></p>{/each}
      {#if readings.length}
        <Table
          label="Readings"
          rows={readings.slice(0, PAGE_ROWS)}
          key={({ topic, field, time }) => `${topic} ${field} ${time}`}
          columns={[
            { title: 'Topic', as: 'name', value: (r) => r.topic },
            { title: 'Field', as: 'name', value: (r) => r.field },
            { title: 'Value', as: measured, value: (r) => String(r.value) },
            { title: 'Time', value: (r) => time(r.time) },
          ]}
        />
        {#if readings.length > PAGE_ROWS}<p class="muted">Only the first {PAGE_ROWS} readings are shown.</p>{/if}
      {/if}
    {/if}
  </section>
{/if}
