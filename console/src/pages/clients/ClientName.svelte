<!-- @component The name that a client chose, with its address below; only the address if it chose none. -->
<script lang="ts">
  import Name from '../../components/Name.svelte';
  import { peerOf } from './clients';

  interface Props {
    name: string | null | undefined;
    /** The connection's name in the API. */
    connection: string;
    channel?: number;
    href?: string | undefined;
  }

  let { name, connection, channel, href }: Props = $props();

  const suffix = $derived(channel === undefined ? '' : ` (${channel})`);
</script>

<span><Name text={(name ?? peerOf(connection)) + suffix} {href} /></span>
{#if name}<div class="muted small">{peerOf(connection)}</div>{/if}

<style>
  span {
    display: inline-block;
    min-width: 17ch;
    word-break: break-all;
  }
</style>
