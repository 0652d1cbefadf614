<!-- @component The buttons that restart, pause and resume a link. -->
<script lang="ts">
  import { api } from '../../api';
  import { attempt } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import { LINK_SOURCE_LOSS } from '../../lib/losses';
  import { parameterOf, titleOf, type Link } from './link';

  let { link }: { link: Link } = $props();

  const title = $derived(titleOf(link));
  const parameter = $derived(parameterOf(link));
  const verb = $derived(link.paused ? 'Resume' : 'Pause');

  function restart(): Promise<unknown> {
    const { vhost, name, id } = link;
    if (link.kind === 'shovel') return api.delete('/api/shovels/vhost/{vhost}/{name}/restart', { vhost, name });
    return api.delete('/api/federation-links/vhost/{vhost}/{id}/{node}/restart', { vhost, id, node: 'any' });
  }
</script>

{#if !link.paused && (link.kind === 'shovel' || link.kind === 'federation')}
  <button
    title={LINK_SOURCE_LOSS}
    aria-label="Restart {visible(title)}"
    onclick={() => attempt(restart, `Restarted ${title}.`)}
  >
    Restart
  </button>
{/if}
{#if parameter}
  <button
    title={link.paused || link.kind === 'bridge' ? undefined : LINK_SOURCE_LOSS}
    aria-label="{verb} {visible(title)}"
    onclick={() =>
      attempt(
        () => api.put(`/api/parameters/{component}/{vhost}/{name}/${link.paused ? 'resume' : 'pause'}`, parameter),
        `${verb}d ${title}.`,
      )}
  >
    {verb}
  </button>
{/if}
