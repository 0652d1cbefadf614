<!-- @component The login page, or a dialog over the current page if the login has expired. -->
<script lang="ts">
  import { ApiError, messageOf, session, type Schema } from '../api';
  import { jsonOf, send } from '../api/http';
  import Dialog from '../components/Dialog.svelte';
  import Field from '../components/Field.svelte';
  import Form from '../components/Form.svelte';
  import { visible } from '../lib/format';
  import Logo from './Logo.svelte';

  let { error = $bindable() }: { error: string } = $props();

  let username = $state(session.user?.name ?? '');
  let password = $state('');
  let usesToken = $state(false);
  let methods = $state<Schema['LoginMethods']>();
  const options = $derived(methods?.sign_on ?? []);
  const hasPasswordForm = $derived(methods?.password_form ?? true);

  send('/api/login', {})
    .then(jsonOf<Schema['LoginMethods']>)
    .then(
      (given) => (methods = given),
      () => undefined,
    );

  async function logIn(): Promise<void> {
    error = '';
    await session.logIn(usesToken ? '' : username, usesToken ? password.trim() : password).catch((failure: unknown) => {
      if (!(failure instanceof ApiError)) throw failure;
      if (failure.isLoginRefused)
        throw new Error(usesToken ? 'The token is invalid or has expired.' : 'Wrong username or password.');
      if (failure.message === 'Not management user')
        throw new Error('This user needs the management tag to use the console.');
      throw failure.status ? failure : new Error('The server cannot be reached. Try again.');
    });
  }

  function beginOAuth2(option: Schema['SignOn']): void {
    session.beginOAuth2(option).catch((failure: unknown) => (error = messageOf(failure)));
  }
</script>

{#snippet form()}
  {#if error}<p class="notice lost" role="alert">{visible(error)}</p>{/if}
  {#each options as option (option.resource_server)}
    <button class="primary" onclick={() => beginOAuth2(option)}>
      Log in with {visible(option.label ?? (options.length > 1 ? option.resource_server : 'single sign-on'))}
    </button>
  {/each}
  {#if hasPasswordForm}{@render passwordForm()}{/if}
{/snippet}

{#snippet passwordForm()}
  {#if options.length}<p class="muted or">or</p>{/if}
  <Form action="Log in" onsubmit={logIn}>
    {#if usesToken}
      <Field label="Access token"><input type="password" required autocomplete="off" bind:value={password} /></Field>
    {:else}
      <Field label="Username">
        <input required autocomplete="username" autocapitalize="none" bind:value={username} />
      </Field>
      <Field label="Password">
        <input type="password" required autocomplete="current-password" bind:value={password} />
      </Field>
    {/if}
    {#if methods?.access_token}
      <label class="check muted"><input type="checkbox" bind:checked={usesToken} /> Use an access token</label>
    {/if}
  </Form>
{/snippet}

{#if session.user}
  <Dialog title="Your login has expired">
    <p>Log in again to continue. The page and everything that you typed are kept.</p>
    {@render form()}
  </Dialog>
{:else}
  <main class="stack">
    <h1><Logo /></h1>
    <div class="card">{@render form()}</div>
    {#if hasPasswordForm}
      <p class="muted small">A new broker has the user guest with the password guest, from localhost only.</p>
    {/if}
  </main>
{/if}

<style>
  main {
    width: min(360px, 100vw - 32px);
    margin: 16vh auto 0;
  }

  .card {
    padding: 24px;
  }

  h1,
  .or,
  .small {
    text-align: center;
  }
</style>
