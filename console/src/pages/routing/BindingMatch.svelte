<!-- @component A binding with its key aligned to a routing key, word by word, and why it does not match. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import type { Schema } from '../../api';
  import Name from '../../components/Name.svelte';
  import { visible } from '../../lib/format';
  import { to } from '../../lib/route.svelte';

  let { vhost, binding, children }: { vhost: string; binding: Schema['ExplainedBinding']; children?: Snippet } =
    $props();

  const isMatch = $derived(!binding.differences.length);
  const open = $derived(binding.destination_type === 'queue' ? to.queue : to.exchange);
</script>

<div class="row">
  <span class="badge {isMatch ? 'ok' : 'warn'}">{isMatch ? '✓ Matches' : '✕ Near miss'}</span>
  {#if binding.words.length}
    <span class="unseen">{visible(binding.condition)}</span>
    <span class="words mono" aria-hidden="true">
      <span class="legend small muted"><span>binding</span><span>message</span></span>
      {#each binding.words as { pattern, key, matches }, at (at)}
        <span class={['word', { lost: !matches }]}>
          <bdi>{visible(pattern ?? '–')}</bdi><bdi>{visible(key ?? '–')}</bdi>
        </span>
      {/each}
    </span>
  {:else}<Name text={binding.condition} />{/if}
  <span>→ {binding.destination_type} <Name text={binding.destination} href={open(vhost, binding.destination)} /></span>
  {#if !isMatch}<bdi class="muted">{visible(binding.differences.join('; '))}</bdi>{/if}
  {@render children?.()}
</div>

<style>
  .row {
    gap: 6px 12px;
    overflow-wrap: anywhere;
  }

  .badge {
    width: 92px;
    text-align: center;
  }

  .words {
    display: inline-flex;
    flex-wrap: wrap;
    gap: 2px;
  }

  .word,
  .legend {
    display: grid;
    line-height: 20px;
  }

  .legend {
    margin-right: 4px;
    font-family: system-ui, sans-serif;
    text-align: right;
  }

  .word {
    padding: 0 7px;
    border-radius: 4px;
    background: var(--sunken);
    text-align: center;
  }

  .word.lost {
    background: color-mix(in srgb, var(--lost) 10%, var(--surface));
    font-weight: 600;
  }
</style>
