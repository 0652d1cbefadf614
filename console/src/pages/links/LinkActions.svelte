<!-- @component The buttons that restart, pause and resume a link. -->
<script lang="ts">
  import { api } from '../../api';
  import { attempt, confirm, toast } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import { LINK_SOURCE_LOSS } from '../../lib/losses';
  import { parameterOf, titleOf, type Link } from './link';

  let { link }: { link: Link } = $props();

  const title = $derived(titleOf(link));
  const parameter = $derived(parameterOf(link));
  const verb = $derived(link.paused ? 'Resume' : 'Pause');

  function restart({ kind, vhost, name, id }: Link): Promise<unknown> {
    if (kind === 'shovel') return api.delete('/api/shovels/vhost/{vhost}/{name}/restart', { vhost, name });
    return api.delete('/api/federation-links/vhost/{vhost}/{id}/{node}/restart', { vhost, id, node: 'any' });
  }

  function ask(action: string, success: string, change: () => Promise<unknown>): void {
    confirm({
      title: `${action} ${title}?`,
      text:
        link.kind === 'bridge'
          ? 'The bridge disconnects. Messages that no session keeps for it, such as those with QoS 0, can be lost.'
          : LINK_SOURCE_LOSS,
      action,
      run: () => change().then(() => toast(success)),
    });
  }

  function toggle(target: NonNullable<typeof parameter>): void {
    const path = '/api/parameters/{component}/{vhost}/{name}';
    if (link.paused) void attempt(() => api.put(`${path}/resume`, target), `Resumed ${title}.`);
    else ask('Pause', `Paused ${title}.`, () => api.put(`${path}/pause`, target));
  }
</script>

{#if !link.paused && (link.kind === 'shovel' || link.kind === 'federation')}
  <button
    aria-label="Restart {visible(title)}"
    onclick={() => ask('Restart', `Restarted ${title}.`, restart.bind(undefined, link))}
  >
    Restart
  </button>
{/if}
{#if parameter}
  <button aria-label="{verb} {visible(title)}" onclick={() => toggle(parameter)}>
    {verb}
  </button>
{/if}
