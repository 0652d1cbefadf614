<!-- @component Shows its content once a live response has arrived, and above it any error or missing part. -->
<script lang="ts" generics="T">
  import type { Snippet } from 'svelte';
  import type { Live } from '../api';
  import { visible } from '../lib/format';

  let { of, what = 'object', children }: { of: Live<T>; what?: string; children: Snippet<[T]> } = $props();
</script>

{#if of.error}
  <p class="notice warn" role="alert">
    {#if of.error.status === 404}
      This {what} {of.data === undefined ? 'does not exist' : 'no longer exists'}.
    {:else if of.error.status === 401}
      You are not allowed to see this ({of.error.message}). Ask an administrator for access.
    {:else}
      {visible(of.error.message)}
    {/if}
  </p>
{:else if of.missing}
  <p class="notice warn" role="status">
    <b>Unknown:</b> this node reaches no leader of virtual host {visible(of.missing)}, so what is stored there is not
    shown.
  </p>
{/if}
{#if of.data !== undefined}
  {@render children(of.data)}
{:else if !of.error}
  <p class="empty" aria-busy="true">Loading…</p>
{/if}
