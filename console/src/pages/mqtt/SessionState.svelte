<!-- @component Whether a session's client is connected, and whether the session outlives its connection. -->
<script lang="ts">
  import type { Schema } from '../../api';

  let { session }: { session: Schema['MqttSession'] } = $props();
</script>

<span class="badge {session.connected ? 'ok' : 'warn'}">{session.connected ? 'online' : 'offline'}</span>
{#if session.expiry_seconds > 0}<span class="badge muted">persistent</span>{/if}
