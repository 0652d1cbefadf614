<script lang="ts">
  import { untrack } from 'svelte';
  import { messageOf, session } from './api';
  import { stream } from './api/stream.svelte';
  import { theme } from './lib/theme.svelte';
  import Login from './shell/Login.svelte';
  import Shell from './shell/Shell.svelte';

  let isReady = $state(false);
  let oauth2Error = $state('');

  void session
    .finishOAuth2()
    .catch((error: unknown) => (oauth2Error = messageOf(error)))
    .finally(() => (isReady = true));

  $effect.pre(() => {
    document.documentElement.dataset.theme = theme.name;
  });

  $effect(() => {
    void [session.token, session.isExpired, stream.isPaused];
    untrack(() => stream.reopen());
  });
</script>

{#if isReady && session.user}
  {#key session.user.name}<Shell />{/key}
{/if}
{#if isReady && (!session.user || session.isExpired)}
  <Login bind:error={oauth2Error} />
{/if}
