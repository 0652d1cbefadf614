<!-- @component The state of the continuous backup, in one line for each node. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import { duration, time, visible } from '../../lib/format';

  type Backup = Schema['BackupStatus'];

  let { nodes }: { nodes: Schema['AnyNode'][] } = $props();

  /** A node that does not answer has an unknown state. Release 0.2.0 has no continuous backup. */
  function backupOf(node: Schema['AnyNode']): (Partial<Backup> & Pick<Backup, 'state'>) | undefined {
    return 'uptime' in node ? (node.backup ?? { state: 'off' }) : undefined;
  }

  function describe(backup: ReturnType<typeof backupOf>): { text: string; tone?: string } {
    if (!backup) return { text: 'unknown', tone: 'warn' };
    return {
      off: { text: 'off' },
      starting: {
        text: backup.id ? 'not restorable until its base is uploaded' : 'waiting for the store',
        tone: 'warn',
      },
      current: { text: 'up to date', tone: 'ok' },
      behind: { text: `${duration((backup.lag_seconds ?? 0) * 1000)} behind`, tone: 'warn' },
      failing: { text: `failing: ${visible(backup.error ?? '')}`, tone: 'lost' },
    }[backup.state];
  }

  const isOff = $derived(nodes.every((node) => backupOf(node)?.state === 'off'));
</script>

<div class="muted">
  {#each isOff ? nodes.slice(0, 1) : nodes as node (node.name)}
    {const backup = $derived(backupOf(node))}
    {const { text, tone } = $derived(describe(backup))}
    <p>
      Backup{nodes.length > 1 && !isOff ? ` of ${visible(node.name)}` : ''}:
      {#if backup?.url}<bdi>{visible(backup.url)}</bdi> ·{/if}
      <span class={tone}>{text}</span>
    </p>
    {#if backup?.restorable_until && backup.verified_at}
      <p>Restorable until {time(backup.restorable_until)} · verified at {time(backup.verified_at)}</p>
    {/if}
  {/each}
</div>

<style>
  div {
    display: grid;
    gap: 4px;
    overflow-wrap: anywhere;
  }
</style>
