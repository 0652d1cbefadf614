<!-- @component The open part of the topic tree, with each topic's latest value. -->
<script lang="ts">
  import { plural, visible, visibleName } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import PayloadPreview from './PayloadPreview.svelte';
  import type { Row } from './topic-tree.svelte';

  let { rows, selected }: { rows: Row[]; selected: string } = $props();

  const INDENTS_MAX = 10;
</script>

<ul aria-label="Topics">
  {#each rows as row (`${row.isRest} ${row.depth} ${row.topic}`)}
    {const name = $derived(visibleName(row.name) || '(empty)')}
    {const isSelected = $derived(!row.isRest && !!row.value && row.topic === selected)}
    <li class={{ selected: isSelected }} style:margin-left="{Math.min(row.depth, INDENTS_MAX) * 16}px">
      {#if row.isRest}
        <button class="small" onclick={row.activate}>Show more</button>
      {:else}
        {#if row.topicsBelow}
          <button
            class="quiet small toggle"
            aria-expanded={row.isOpen}
            aria-label="Topics below {visible(row.topic) || '(empty)'}"
            onclick={row.activate}
          >
            {row.isOpen ? '▾' : '▸'}
          </button>
        {:else}
          <span class="toggle"></span>
        {/if}
        <span class="text">
          {#if row.value}
            <a class="mono" href={route.with({ topic: row.topic })} aria-current={isSelected || undefined}>
              <bdi>{name}</bdi>
            </a>
            <span class="muted" aria-hidden="true">=</span>
            <PayloadPreview message={row.value} />
          {:else}
            <bdi class="mono">{name}</bdi>
          {/if}
          {#if row.topicsBelow}
            <span class="muted small">{row.hasMore ? 'over ' : ''}{plural(row.topicsBelow, 'topic')}</span>
          {/if}
        </span>
      {/if}
    </li>
  {/each}
</ul>

<style>
  ul {
    max-height: 70vh;
    padding: 2px;
    overflow-y: auto;
    list-style: none;
  }

  li {
    display: flex;
    align-items: baseline;
    gap: 2px;
    border-radius: 4px;
  }

  .selected {
    background: var(--sunken);
  }

  .toggle {
    flex: none;
    width: 26px;
    padding: 0;
  }

  .text {
    display: flex;
    flex-wrap: wrap;
    align-items: baseline;
    gap: 0 6px;
    min-width: 0;
    padding-block: 3px;
  }
</style>
