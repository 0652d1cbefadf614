<!-- @component Buttons that move, copy, export or delete all ready messages, a search's matches or one message. -->
<script lang="ts">
  import { rights } from '../../api';
  import type { Action, Selection } from './transfer.svelte';
  import TransferDialog from './TransferDialog.svelte';

  interface Props {
    vhost: string;
    name: string;
    /** The options of the search. Empty ones are ignored. */
    filter?: Record<string, string>;
    /** The ID of the message that is shown. */
    current?: string | undefined;
    isStream?: boolean;
  }

  let { vhost, name, filter = {}, current, isStream = false }: Props = $props();

  const mayPublish = rights(() => ({ vhost, exchange: '' }));
  const conditions = $derived(Object.fromEntries(Object.entries(filter).filter(([, value]) => value)));
  const all = $derived(
    Object.keys(conditions).length ? 'All matches' : isStream ? 'All messages' : 'All ready messages',
  );
  let scope = $state('all');
  const id = $derived(scope === 'one' ? current : undefined);
  const isEmpty = $derived(scope === 'one' && !current);
  let opened = $state.raw<{ action: Action; selection: Selection }>();

  function open(action: Action): void {
    opened = { action, selection: { vhost, name, conditions: id ? {} : conditions, id } };
  }
</script>

<div class="row" role="group" aria-label="Act on messages">
  <select aria-label="Apply to" bind:value={scope}>
    <option value="all">{all}</option>
    {#if !isStream}<option value="one">The message shown</option>{/if}
  </select>
  {#if mayPublish.write}
    {#if !isStream}<button class="small" disabled={isEmpty} onclick={() => open('move')}>Move…</button>{/if}
    <button class="small" disabled={isEmpty} onclick={() => open('copy')}>Copy…</button>
  {/if}
  {#if scope === 'all'}<button class="small" onclick={() => open('export')}>Export…</button>{/if}
  {#if !isStream}<button class="small danger" disabled={isEmpty} onclick={() => open('delete')}>Delete…</button>{/if}
</div>
{#if opened}<TransferDialog {...opened} onclose={() => (opened = undefined)} />{/if}
