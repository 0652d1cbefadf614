<!-- @component Shows its content if the user may read the messages of a queue or exchange, and otherwise says why not. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { live } from '../../api';
  import Loaded from '../../components/Loaded.svelte';

  interface Props {
    of: { vhost: string; queue?: string; exchange?: string };
    /** Shown above the explanation. */
    heading?: Snippet<[Snippet]>;
    children: Snippet;
  }

  let { of, heading, children: content }: Props = $props();

  const may = live('/api/rights/{vhost}', () => of);
</script>

{#snippet denied()}
  <p class="notice">
    Viewing messages needs read permission on this {of.queue === undefined ? 'exchange' : 'queue'}. Ask an administrator
    for it.
  </p>
{/snippet}

<Loaded of={may} what="virtual host">
  {#snippet children({ read })}
    {#if read}{@render content()}{:else if heading}{@render heading(denied)}{:else}{@render denied()}{/if}
  {/snippet}
</Loaded>
