<script lang="ts">
  import { session } from '../api';
  import { stream } from '../api/stream.svelte';
  import { visible, visibleName } from '../lib/format';
  import { href, route } from '../lib/route.svelte';
  import { theme } from '../lib/theme.svelte';
  import { vhosts } from '../lib/vhosts.svelte';
  import Find from './Find.svelte';
  import Logo from './Logo.svelte';

  let { showsMenu = $bindable() }: { showsMenu: boolean } = $props();

  let isFinding = $state(false);
  const [status, tone] = $derived.by(() => {
    if (stream.lostAt) return ['Offline', 'lost'];
    if (stream.isStalled) return ['Not responding', 'warn'];
    return stream.isPaused ? ['Paused', 'warn'] : ['Live', 'ok'];
  });

  function selectVhost(vhost: string): void {
    const isList = route.parts.length === 1;
    route.go(isList ? route.with({ vhost, page: undefined }) : href(route.parts.slice(0, 1), { vhost }));
  }

  function onkeydown(event: KeyboardEvent): void {
    const isTyping = event.target instanceof Element && event.target.closest('input, select, textarea, dialog');
    const isShortcut = event.ctrlKey || event.metaKey ? event.key === 'k' : event.key === '/' && !isTyping;
    if (!isShortcut || document.querySelector('dialog[open]')) return;
    event.preventDefault();
    isFinding = true;
  }
</script>

<svelte:window {onkeydown} />

<header>
  <a class="home" href={href([''])} aria-label="Menzil"><Logo /></a>
  {#if vhosts.names.length > 1 || route.vhost}
    <select aria-label="Virtual host filter" bind:value={() => route.vhost ?? '', selectVhost}>
      <option value="">All virtual hosts</option>
      {#each new Set([...vhosts.names, route.vhost ?? ''].filter(Boolean)) as name (name)}
        <option value={name}>{visibleName(name)}</option>
      {/each}
    </select>
  {/if}
  <button class="find" onclick={() => (isFinding = true)}>
    Find <span class="wide">a queue, exchange or client</span><kbd class="wide">/</kbd>
  </button>
  <button
    class={['quiet end wide', { stalled: stream.isStalled && !stream.lostAt }]}
    title="Pause or resume updates"
    aria-pressed={stream.isPaused}
    onclick={() => (stream.isPaused = !stream.isPaused)}
  >
    <span class="dot {tone}"></span>{status}
  </button>
  <button class="quiet wide" onclick={() => theme.toggle()}>{theme.name === 'dark' ? 'Light' : 'Dark'} theme</button>
  <bdi class="muted wide user">{visible(session.user?.name ?? '')}</bdi>
  <button class="quiet wide" onclick={() => session.logOut()}>Log out</button>
  <button class="quiet phone" aria-controls="menu" aria-expanded={showsMenu} onclick={() => (showsMenu = !showsMenu)}>
    Menu
  </button>
</header>
{#if isFinding}<Find onclose={() => (isFinding = false)} />{/if}

<style>
  header {
    position: sticky;
    z-index: 2;
    top: 0;
    display: flex;
    grid-column: 1 / -1;
    align-items: center;
    gap: 8px;
    height: 48px;
    padding: 0 12px 0 16px;
    border-bottom: 1px solid var(--line);
    background: var(--surface);
  }

  .home {
    display: flex;
    flex: 0 1 184px;
    text-decoration: none;
  }

  select,
  .user {
    max-width: 180px;
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }

  select {
    border-color: var(--line);
  }

  button {
    font-weight: 400;
  }

  .find {
    gap: 4px;
    border-color: var(--line);
    background: var(--page);
    color: var(--muted);
  }

  kbd {
    margin-left: 32px;
    padding: 0 6px;
    border: 1px solid var(--line);
    border-radius: 4px;
    font: 12px/16px var(--mono);
  }

  .dot {
    width: 8px;
    height: 8px;
    border-radius: 50%;
    background: currentColor;
  }

  .phone {
    display: none;
  }

  @media (max-width: 1080px) {
    .find .wide {
      display: none;
    }
  }

  @media (max-width: 760px) {
    header {
      gap: 0;
      padding: 0 0 0 12px;
    }

    .wide {
      display: none;
    }

    button.quiet.wide.stalled {
      position: fixed;
      top: 52px;
      right: 12px;
      display: flex;
      border-color: var(--warn);
      background: var(--surface);
    }

    .home {
      flex: 1 0 auto;
      margin-right: 8px;
    }

    select,
    .find {
      padding-inline: 8px;
      border: 0;
      background: var(--surface);
      color: var(--text);
      font-size: 14px;
    }

    .phone {
      display: flex;
    }
  }
</style>
