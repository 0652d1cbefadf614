<!-- @component Labels with values. Values that are undefined, null or empty are left out. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { value as text, visibleName } from '../lib/format';
  import Name from './Name.svelte';

  interface Props {
    /** A label and a value; a third item makes the value a link. */
    items: ([string, unknown] | [string, unknown, string | undefined])[];
    /** More `dt` and `dd` elements. */
    children?: Snippet;
  }

  let { items, children }: Props = $props();
</script>

<dl>
  {#each items as [label, value, href], at (at)}
    {#if value !== undefined && value !== null && value !== ''}
      <dt><bdi>{visibleName(label)}</bdi></dt>
      <dd>
        {#if href}<Name text={text(value)} {href} />{:else}<bdi>{visibleName(text(value))}</bdi>{/if}
      </dd>
    {/if}
  {/each}
  {@render children?.()}
</dl>

<style>
  dl {
    display: grid;
    grid-template-columns: fit-content(50%) minmax(0, 1fr);
    gap: 6px 24px;
    overflow-wrap: anywhere;
  }

  dl :global(dt) {
    color: var(--muted);
  }
</style>
