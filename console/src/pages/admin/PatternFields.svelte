<!-- @component The three patterns of a permission, each with the existing names that it matches. -->
<script lang="ts">
  import { api, type Schema } from '../../api';
  import Field from '../../components/Field.svelte';
  import { visible } from '../../lib/format';
  import { objects } from './policy';
  import { requested } from './request.svelte';

  type Patterns = Record<'configure' | 'write' | 'read', string>;

  let { vhost, patterns = $bindable() }: { vhost: string; patterns: Patterns } = $props();

  const RIGHTS = [
    { right: 'configure', label: 'Configure regexp', allows: 'Declare and delete' },
    { right: 'write', label: 'Write regexp', allows: 'Publish (the default exchange is amq.default) and bind' },
    { right: 'read', label: 'Read regexp', allows: 'Consume, purge and bind' },
  ] as const;
  const NAMES_MAX = 4;

  const preview = requested(
    () => ({ vhost, ...patterns }),
    ({ vhost, ...body }) => api.post('/api/previews/permissions/{vhost}', { vhost }, body),
  );

  function matches({ queues, exchanges }: Schema['PermittedObjects']): string {
    const names = [...queues.names, ...exchanges.names].slice(0, NAMES_MAX).map((name) => visible(name));
    if (!names.length) return 'Matches no existing name.';
    const more = queues.matching + exchanges.matching > names.length ? ', …' : '';
    return `Matches ${objects(queues.matching, exchanges.matching)}: ${names.join(', ')}${more}`;
  }
</script>

{#each RIGHTS as { right, label, allows } (right)}
  {const found = $derived(patterns[right] && preview.data ? matches(preview.data[right]) : '')}
  <Field {label} hint="{allows}. {found}">
    <input class="mono" placeholder="Empty allows nothing" spellcheck="false" bind:value={patterns[right]} />
  </Field>
{/each}
{#if preview.error}<p class="notice warn" role="status">No preview: {visible(preview.error)}</p>{/if}
<div>
  <button type="button" class="small" onclick={() => (patterns = { configure: '.*', write: '.*', read: '.*' })}>
    Allow everything
  </button>
</div>
