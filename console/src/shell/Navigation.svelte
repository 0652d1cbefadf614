<!-- @component The pages, in groups that fold. The browser remembers which are folded. -->
<script lang="ts">
  import { SvelteSet } from 'svelte/reactivity';
  import { session, type Schema } from '../api';
  import Icon from '../components/Icon.svelte';
  import { attempt } from '../lib/feedback.svelte';
  import { visible } from '../lib/format';
  import { href, route } from '../lib/route.svelte';
  import { theme } from '../lib/theme.svelte';
  import { iconOf } from './icons';
  import { SECTIONS } from './pages';

  let { findings, showsMenu = $bindable() }: { findings: Schema['Finding'][]; showsMenu: boolean } = $props();

  const KEY = 'menzil.folded';

  const folded = new SvelteSet((localStorage.getItem(KEY) ?? 'More').split(','));
  const offered = $derived(SECTIONS.filter(({ tag }) => session.has(tag ?? 'management')));
  const isSerious = $derived(findings.some(({ severity }) => severity === 'serious'));
  const groups = $derived(new Set(offered.map(({ group }) => group)));

  function toggle(group: string): void {
    if (!folded.delete(group)) folded.add(group);
    localStorage.setItem(KEY, [...folded].join());
  }
</script>

{#snippet link(path: string, title: string, isFolded = false)}
  <a
    hidden={isFolded && route.parts[0] !== path}
    href={href([path])}
    aria-current={route.parts[0] === path ? 'page' : undefined}
    onclick={() => (showsMenu = false)}
  >
    <Icon path={iconOf(path)} />{title}
    {#if path === '' && findings.length}
      <span class="badge end {isSerious ? 'lost' : 'warn'}">
        {findings.length}<span class="unseen">&nbsp;findings</span>
      </span>
    {/if}
  </a>
{/snippet}

<nav id="menu" aria-label="Pages" class={{ showsMenu }}>
  {@render link('', 'Overview')}
  {#each groups as group (group)}
    {#if group}<button class="group" aria-expanded={!folded.has(group)} onclick={() => toggle(group)}>
        {group}<Icon path={folded.has(group) ? 'M10 8l4 4-4 4' : 'M8 10l4 4 4-4'} />
      </button>{/if}
    {#each offered.filter((section) => section.group === group) as { path, title } (path)}
      {@render link(path, title, !!group && folded.has(group))}
    {/each}
  {/each}
  <a href="api/docs" hidden={folded.has('More')}><Icon path={iconOf('api')} />HTTP API</a>
  <div class="row phone">
    <button onclick={() => theme.toggle()}>{theme.name === 'dark' ? 'Light' : 'Dark'} theme</button>
    <button onclick={() => attempt(() => session.logOut())}>
      Log out {visible(session.user?.name ?? '').slice(0, 16)}
    </button>
  </div>
</nav>

<style>
  nav {
    position: sticky;
    top: 48px;
    display: flex;
    flex-direction: column;
    height: calc(100dvh - 48px);
    padding: 8px;
    overflow-y: auto;
    border-right: 1px solid var(--line);
    background: var(--surface);
  }

  a {
    display: flex;
    align-items: center;
    gap: 8px;
    padding: 3px 8px;
    border-radius: 6px;
    color: var(--text);
  }

  a[hidden] {
    display: none;
  }

  a:not([aria-current]) :global(svg) {
    color: var(--muted);
  }

  a:hover {
    background: var(--sunken);
    text-decoration: none;
  }

  a[aria-current] {
    background: color-mix(in srgb, var(--in) 11%, var(--surface));
    color: var(--in);
    font-weight: 600;
  }

  .group {
    flex: none;
    justify-content: space-between;
    min-height: 24px;
    margin-top: 3px;
    padding: 0 4px 0 8px;
    border: 0;
    color: var(--muted);
    font-size: 12px;
    font-weight: 600;
  }

  .phone {
    display: none;
  }

  @media (max-width: 760px) {
    nav {
      position: fixed;
      z-index: 2;
      inset: 48px 0 0;
      display: none;
      grid-template-columns: 1fr 1fr;
      align-content: start;
    }

    nav.showsMenu {
      display: grid;
    }

    a {
      padding-block: 12px;
    }

    .group {
      min-height: 36px;
    }

    .group,
    .phone {
      display: flex;
      grid-column: 1 / -1;
    }
  }
</style>
