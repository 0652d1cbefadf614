<!-- @component Links that select a part of the page through the `tab` parameter. The first is the default. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { route } from '../lib/route.svelte';

  interface Props {
    tabs: { id: string; title: string; count?: number | undefined; hidden?: boolean }[];
    children: Snippet<[string]>;
  }

  let { tabs, children }: Props = $props();

  const current = $derived((tabs.find(({ id }) => id === route.get('tab')) ?? tabs[0])?.id ?? '');
  const kept = $derived(route.vhost ? `&vhost=${encodeURIComponent(route.vhost)}` : '');
</script>

<nav aria-label="Sections">
  {#each tabs.filter((tab) => !tab.hidden) as { id, title, count } (id)}
    <a href="{route.path}?tab={id}{kept}" aria-current={id === current ? 'page' : undefined}>
      {title}{#if count}<span class="badge muted">{count.toLocaleString('en-US')}</span>{/if}
    </a>
  {/each}
</nav>
{@render children(current)}

<style>
  nav {
    display: flex;
    flex-wrap: wrap;
    gap: 0 clamp(10px, 3vw, 20px);
    border-bottom: 1px solid var(--line);
  }

  a {
    display: flex;
    align-items: center;
    gap: 6px;
    margin-bottom: -1px;
    padding: 8px 0;
    border-bottom: 2px solid transparent;
    color: var(--muted);
    font-weight: 500;
  }

  a:hover {
    color: var(--text);
    text-decoration: none;
  }

  a[aria-current] {
    border-color: var(--in);
    color: var(--text);
  }
</style>
