<script lang="ts">
  import { session, type Schema } from '../api';
  import { attempt } from '../lib/feedback.svelte';
  import { visible } from '../lib/format';
  import { href, route } from '../lib/route.svelte';
  import { theme } from '../lib/theme.svelte';
  import { SECTIONS } from './pages';

  let { findings, showsMenu = $bindable() }: { findings: Schema['Finding'][]; showsMenu: boolean } = $props();

  const offered = $derived(SECTIONS.filter(({ tag }) => session.has(tag ?? 'management')));
  const isSerious = $derived(findings.some(({ severity }) => severity === 'serious'));
</script>

{#snippet link(path: string, title: string)}
  <a
    href={href([path])}
    aria-current={route.parts[0] === path ? 'page' : undefined}
    onclick={() => (showsMenu = false)}
  >
    {title}
    {#if path === '' && findings.length}
      <span class="badge {isSerious ? 'lost' : 'warn'}">
        {findings.length}<span class="unseen">&nbsp;findings</span>
      </span>
    {/if}
  </a>
{/snippet}

<nav id="menu" aria-label="Pages" class={{ showsMenu }}>
  {@render link('', 'Overview')}
  {#each offered as { path, title, group }, at (path)}
    {#if group !== offered[at - 1]?.group}<p class="muted small">{group}</p>{/if}
    {@render link(path, title)}
  {/each}
  <a class="reference" href="api/docs">HTTP API</a>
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
    padding: 12px 8px;
    overflow-y: auto;
    border-right: 1px solid var(--line);
    background: var(--surface);
  }

  a {
    display: flex;
    align-items: center;
    justify-content: space-between;
    padding: 4px 10px;
    border-radius: 6px;
    color: var(--text);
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

  p {
    padding: 14px 10px 3px;
  }

  .reference {
    margin-top: auto;
    color: var(--muted);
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

    p,
    .phone {
      display: flex;
      grid-column: 1 / -1;
    }
  }
</style>
