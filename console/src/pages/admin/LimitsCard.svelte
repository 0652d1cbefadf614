<!-- @component The limits of one virtual host or user, for an administrator. -->
<script lang="ts">
  import { live } from '../../api';
  import Details from '../../components/Details.svelte';
  import { LIMITS, polledUse, usage, type Kind } from './limits.svelte';
  import LimitsForm from './LimitsForm.svelte';
  import { pageOf } from './request.svelte';

  let { kind, owner }: { kind: Kind; owner: string } = $props();

  const ofVhost = live('/api/vhost-limits/{vhost}', () => (kind === 'vhost' ? { vhost: owner, page: 1 } : undefined));
  const ofUser = live('/api/user-limits/{user}', () => (kind === 'user' ? { user: owner, page: 1 } : undefined));
  const page = $derived(pageOf(ofVhost.data) ?? pageOf(ofUser.data));
  const value = $derived(page?.items[0]?.value ?? {});
  const useOf = polledUse(
    () => kind,
    () => [owner],
  );
  let isEditing = $state(false);
</script>

<section class="card" aria-label="Limits">
  <div class="row">
    <h2>Limits</h2>
    <button class="small end" disabled={!page} onclick={() => (isEditing = true)}>Edit limits</button>
  </div>
  {#if page}
    <Details
      items={Object.entries(LIMITS[kind]).map(([name, title]) => [title, usage(name, useOf(owner)[name], value[name])])}
    />
  {/if}
</section>
{#if isEditing}<LimitsForm {kind} {owner} {value} onclose={() => (isEditing = false)} />{/if}
