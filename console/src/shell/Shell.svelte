<!-- @component The frame around every page: navigation, top bar and connection state. -->
<script lang="ts">
  import { live, session } from '../api';
  import { stream } from '../api/stream.svelte';
  import Feedback from '../components/Feedback.svelte';
  import { time, visible } from '../lib/format';
  import { href, route } from '../lib/route.svelte';
  import { vhosts } from '../lib/vhosts.svelte';
  import Overview from '../pages/overview/Overview.svelte';
  import Navigation from './Navigation.svelte';
  import { SECTIONS, viewOf } from './pages';
  import TopBar from './TopBar.svelte';

  const whoami = live('/api/whoami', () => ({}));
  const visibleVhosts = live('/api/vhosts', () => ({ columns: 'name' }));
  const diagnosis = live('/api/doctor', () => ({ vhost: route.vhost }));
  const readiness = live('/api/health/checks/ready-to-serve-clients', () => ({}));
  const minority = $derived(readiness.error?.message.match(/^no quorum: this node (.*)/)?.[1]);
  const section = $derived(SECTIONS.find(({ path }) => path === route.parts[0]));

  let showsMenu = $state(false);
  let main: HTMLElement;
  let shownPath = route.path;

  $effect(() => {
    if (whoami.data?.name === session.user?.name && whoami.data) session.update(whoami.data);
  });

  $effect(() => {
    vhosts.names = Array.isArray(visibleVhosts.data) ? visibleVhosts.data.map(({ name }) => name) : [];
  });

  $effect(() => {
    if (route.path === shownPath) return;
    shownPath = route.path;
    showsMenu = false;
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  });
</script>

<div class="shell">
  <button class="skip" onclick={() => main.focus()}>Skip to content</button>
  <TopBar bind:showsMenu />
  <Navigation findings={diagnosis.data?.findings ?? []} bind:showsMenu />
  <main class="stack" tabindex="-1" bind:this={main}>
    {#if stream.lostAt}
      <p class="notice lost connection" role="alert">
        <b>The connection to the server is lost.</b>
        {visible(stream.refusal ?? '')} This page shows data from {time(stream.lostAt).slice(11)}. Reconnecting…
      </p>
    {:else if minority}
      <p class="notice lost" role="alert">
        <b>This node has no quorum.</b> It {minority}, so it refuses clients and changes.
        {#if session.has('monitoring') && section?.path !== 'cluster'}<a href={href(['cluster'])}>Open cluster</a>{/if}
      </p>
    {/if}
    {#key route.path}
      <svelte:boundary>
        {#if route.path === '#/'}
          <Overview {diagnosis} />
        {:else if !section}
          <h1>Page not found</h1>
          <p><a href="#/">Go to the overview</a></p>
        {:else if !session.has(section.tag ?? 'management')}
          <h1>{section.title}</h1>
          <p class="notice warn">This page needs the {section.tag} tag. Ask an administrator for it.</p>
        {:else}
          {#await viewOf(section, route.parts.slice(1)) then view}
            <view.component {...view.properties} />
          {:catch}
            {@render reload('This page could not be loaded: the server is unreachable, or was upgraded.')}
          {/await}
        {/if}
        {#snippet failed(error)}{@render reload(`This page failed (${error}). Please report this as a bug.`)}{/snippet}
      </svelte:boundary>
    {/key}
  </main>
</div>
<Feedback />

{#snippet reload(text: string)}
  <p class="notice lost" role="alert">{text} <button class="small" onclick={() => location.reload()}>Reload</button></p>
{/snippet}

<style>
  .shell {
    display: grid;
    grid-template: auto 1fr / 184px minmax(0, 1fr);
    min-height: 100dvh;
  }

  main {
    max-width: 1680px;
    padding: 16px 24px 48px;
  }

  .connection {
    position: sticky;
    z-index: 1;
    top: 56px;
  }

  .notice a {
    text-decoration: underline;
  }

  .skip {
    position: fixed;
    z-index: 4;
    top: 8px;
    left: 8px;
  }

  .skip:not(:focus) {
    transform: translateY(-80px);
  }

  @media (max-width: 760px) {
    .shell {
      grid-template: auto 1fr / minmax(0, 1fr);
    }

    main {
      padding: 12px 12px 48px;
    }
  }
</style>
