<!-- @component Adds an ingest rule, or edits `existing`. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { confirm, nameToType, toast } from '../../lib/feedback.svelte';
  import { bytes, duration, plural } from '../../lib/format';
  import NameField from '../admin/NameField.svelte';
  import { exists } from '../admin/request.svelte';
  import { current, RETENTION, retentionOf, ROLLUP_RETENTION, rollupRetentionOf, type Rule } from './collection';
  import RuleList from './RuleList.svelte';
  import RulePreview from './RulePreview.svelte';

  interface Props {
    vhost: string;
    /** The collection that a new rule starts with. */
    collection?: string;
    existing?: Rule;
    onclose: () => void;
  }

  let { vhost, collection = '', existing, onclose }: Props = $props();

  const ROUTE = '/api/ingest-rules/{vhost}/{name}';
  const DEVICE_TEXTS = [
    ['timezone', 'Time zone', 'For times without an offset, such as Europe/Istanbul.'],
    ['device_field', 'Device field', 'Names the device, if several share a topic.'],
    ['split_path', 'Split at', 'The path of an array of readings.'],
  ] as const;
  /** The doctor suggests these options unless they are false. */
  const DEVICE_FLAGS = [
    ['text_numbers', 'Numbers as text'],
    ['booleans', 'Booleans'],
    ['arrays', 'Short arrays'],
    ['senml', 'SenML'],
  ] as const;

  const before = untrack(() => existing);
  const rule = $state(
    untrack(() => ({
      name: '',
      collection,
      ...before,
      exchange: before?.exchange ?? '',
      overflow: before?.overflow ?? null,
      fields: before?.fields ?? [],
      alerts: before?.alerts ?? [],
    })),
  );
  let isTopic = $state(!before || !!before.topic);

  /** A cleared check box leaves its field out, unless the rule had it as false. */
  const flag = (name: 'keep_headers' | 'split' | 'series' | 'drop_repeats'): boolean | undefined =>
    rule[name] || (before?.[name] === false ? false : undefined);
  const ageHint = (seconds: number | null | undefined): string => (seconds ? duration(seconds * 1000) : 'No limit');
  const hadSeriesLimits = !!before && !!(before.series_max || rollupRetentionOf(before));
  const hadDeviceOptions =
    !!(before?.fields || before?.drop_repeats || before?.max_lateness_seconds) ||
    [...DEVICE_TEXTS, ...DEVICE_FLAGS].some(([name]) => before?.[name]);

  const body = $derived.by((): Rule => {
    const { topic, exchange, binding_key, ...rest } = rule;
    const name = rule.name || rule.collection;
    // An empty binding key that the rule had is not the default, `#`.
    const key = binding_key || (before?.binding_key === '' ? '' : undefined);
    return {
      ...rest,
      vhost,
      name,
      from_settings: false,
      time_field: rule.time_field || undefined,
      topic_levels: rule.topic_levels || undefined,
      keep_headers: flag('keep_headers'),
      // These options imply `split`, and the server refuses them beside false.
      split: rule.split_path || rule.senml ? rule.split || undefined : flag('split'),
      series: flag('series'),
      ...Object.fromEntries(DEVICE_TEXTS.map(([name]) => [name, rule[name] || undefined])),
      drop_repeats: flag('drop_repeats'),
      max_lateness_seconds: rule.max_lateness_seconds ?? undefined,
      fields: filled(rule.fields),
      alerts: filled(rule.alerts),
      ...(isTopic ? { topic } : { exchange, binding_key: key }),
    };
  });

  /** Leaves out the keys whose inputs are empty, and a list without items. */
  function filled<Item extends object>(items: Item[]): Item[] | undefined {
    const entries = items.map((item) => Object.entries(item).filter(([, value]) => (value ?? '') !== ''));
    return items.length ? entries.map((own) => Object.fromEntries(own) as Item) : undefined;
  }

  async function save(): Promise<void> {
    const { name } = body;
    if (!before && (await exists(api.get(ROUTE, { vhost, name })))) {
      throw new Error(`A rule named ${name} exists. Choose another name.`);
    }
    const run = async (): Promise<void> => {
      await api.put(ROUTE, { vhost, name }, body);
      toast(`Saved rule ${name}.`);
      onclose();
    };
    const old = before?.collection === rule.collection ? before : undefined;
    const isStricter = (limit: (typeof RETENTION)[number] | (typeof ROLLUP_RETENTION)[number][0]): boolean =>
      (rule[limit] ?? Infinity) < (old?.[limit] ?? Infinity);
    const [limitsDocuments, limitsRollups] = [
      RETENTION.some(isStricter),
      ROLLUP_RETENTION.some(([limit]) => isStricter(limit)),
    ];
    const size = limitsDocuments || limitsRollups ? (await current(vhost, rule.collection))?.count : undefined;
    // Rollups can remain after all documents are deleted.
    if (size === undefined || (size === 0 && !limitsRollups)) return run();
    const effects = [
      limitsDocuments &&
        `It has ${size === null ? 'an unknown number of documents' : plural(size, 'document')}, and will keep at most ${retentionOf(rule)}. Older documents are deleted, however many it has by then.`,
      limitsRollups && `Its series will keep ${rollupRetentionOf(rule)}. Older rollups are deleted.`,
    ];
    confirm({
      title: `Limit ${rule.collection}?`,
      text: `${effects.filter(Boolean).join(' ')} It cannot be undone.`,
      action: 'Apply the limits',
      mustType: nameToType(rule.collection, size ?? Infinity),
      run,
    });
  }
</script>

<Dialog title={before ? `Edit rule ${before.name}` : 'Add an ingest rule'} {onclose}>
  <Form action={before ? 'Save rule' : 'Add rule'} onsubmit={save} oncancel={onclose}>
    <div class="fields">
      <Field label="Collection" hint="It is created if it does not exist.">
        <input class="mono" required spellcheck="false" autocapitalize="off" bind:value={rule.collection} />
      </Field>
      {#if !before}
        <Field label="Rule name" hint="Optional.">
          <input class="mono" spellcheck="false" placeholder={rule.collection} bind:value={rule.name} />
        </Field>
      {/if}
    </div>
    <fieldset>
      <legend>Store the messages of</legend>
      <div class="row">
        <label class="check"><input type="radio" value={true} bind:group={isTopic} /> MQTT topics</label>
        <label class="check"><input type="radio" value={false} bind:group={isTopic} /> An exchange</label>
      </div>
    </fieldset>
    {#if isTopic}
      <Field label="Topic filter" hint="Such as sensors/# or fleet/+/position.">
        <input class="mono" required spellcheck="false" autocapitalize="off" bind:value={rule.topic} />
      </Field>
    {:else}
      <div class="fields">
        <NameField
          label="Exchange"
          bind:value={rule.exchange}
          search={(query) => api.get('/api/exchanges/{vhost}', { vhost, ...query })}
        />
        <Field label="Binding key">
          <input class="mono" spellcheck="false" autocapitalize="off" placeholder="#" bind:value={rule.binding_key} />
        </Field>
      </div>
    {/if}
    <div class="fields">
      <Field label="Time field" hint="Optional. The field with the device's time, such as ts.">
        <input class="mono" spellcheck="false" autocapitalize="off" bind:value={rule.time_field} />
      </Field>
      <Field label="Topic levels" hint={'Optional. Names for the levels, such as site/{site}/{device}.'}>
        <input class="mono" spellcheck="false" autocapitalize="off" bind:value={rule.topic_levels} />
      </Field>
    </div>
    <div class="options">
      <label class="check">
        <input type="checkbox" bind:checked={rule.keep_headers} /> Keep headers and properties
      </label>
      <label class="check">
        <input type="checkbox" bind:checked={rule.split} /> Split an array into a document for each element
      </label>
      <label class="check">
        <input type="checkbox" bind:checked={rule.series} /> Keep series of each topic's numeric fields
      </label>
    </div>
    <details open={hadDeviceOptions}>
      <summary>Devices' clocks and payloads</summary>
      <div class="stack">
        <div class="fields">
          {#each DEVICE_TEXTS as [name, label, hint] (name)}
            <Field {label} {hint}>
              <input class="mono" spellcheck="false" autocapitalize="off" bind:value={rule[name]} />
            </Field>
          {/each}
          <Field label="Max lateness in seconds" hint="An older time is replaced by the arrival time.">
            <input type="number" min="1" bind:value={rule.max_lateness_seconds} />
          </Field>
          {#each DEVICE_FLAGS as [name, label] (name)}
            <Field {label}>
              <select bind:value={() => rule[name] ?? null, (value) => (rule[name] = value ?? undefined)}>
                <option value={null}>Default (report)</option>
                <option value={true}>Read (true)</option>
                <option value={false}>Ignore (false)</option>
              </select>
            </Field>
          {/each}
        </div>
        <label class="check">
          <input type="checkbox" bind:checked={rule.drop_repeats} /> Count a repeated reading only once
        </label>
        <RuleList
          label="Valid readings"
          hint="If you list fields, only those become series, and values outside their range are skipped. The name * stands for all others."
          noun="field"
          bind:items={rule.fields}
          inputs={[
            ['name', 'Name', 'text'],
            ['min', 'Minimum', 'number'],
            ['max', 'Maximum', 'number'],
          ]}
        />
      </div>
    </details>
    <RulePreview {vhost} rule={body} />
    {#if rule.series || rule.alerts.length}
      <RuleList
        label="Alerts"
        hint="An alert applies to each device. Give it a field with a limit, or a time of silence."
        noun="alert"
        bind:items={rule.alerts}
        inputs={[
          ['name', 'Name', 'text'],
          ['field', 'Field', 'text'],
          ['silent_seconds', 'Seconds of silence', 'number'],
          ['above', 'Above', 'number'],
          ['below', 'Below', 'number'],
          ['for_seconds', 'Seconds outside', 'number'],
        ]}
      />
    {/if}
    {#if rule.series || hadSeriesLimits}
      <fieldset>
        <legend>Max age of the series' rollups, in seconds</legend>
        <div class="fields">
          {#each ROLLUP_RETENTION as [limit, periods] (limit)}
            <Field label="By {periods}" hint={ageHint(rule[limit])}>
              <input type="number" min="1" bind:value={rule[limit]} />
            </Field>
          {/each}
        </div>
      </fieldset>
      <Field label="Max series" hint="Further readings are only stored as documents.">
        <input type="number" min="1" max="1000000" placeholder="100000" bind:value={rule.series_max} />
      </Field>
    {/if}
    <p class="muted">
      The limits are optional and apply to the whole collection. The oldest documents are deleted first.
    </p>
    <div class="fields">
      <Field label="Max age in seconds" hint={ageHint(rule.max_age_seconds)}>
        <input type="number" min="1" bind:value={rule.max_age_seconds} />
      </Field>
      <Field label="Max documents" hint={rule.max_documents ? plural(rule.max_documents, 'document') : 'No limit'}>
        <input type="number" min="1" bind:value={rule.max_documents} />
      </Field>
      <Field label="Max bytes" hint={rule.max_bytes ? bytes(rule.max_bytes) : 'No limit'}>
        <input type="number" min="1" bind:value={rule.max_bytes} />
      </Field>
    </div>
    <div class="fields">
      <Field label="Backlog limit" hint="Messages that may wait for the sink.">
        <input type="number" min="1" placeholder="1000000" bind:value={rule.backlog_max} />
      </Field>
      <Field label="Overflow" hint="What happens when the backlog is full.">
        <select bind:value={rule.overflow}>
          <option value={null}>Default (refuse)</option>
          <option value="refuse">Refuse the publish</option>
          <option value="drop">Drop and count</option>
        </select>
      </Field>
    </div>
  </Form>
</Dialog>

<style>
  details > div {
    margin-top: 8px;
  }

  .options {
    display: grid;
    gap: 4px;
  }
</style>
