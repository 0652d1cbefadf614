<!-- @component Moves the leader of a virtual host to another of its replicas. -->
<script lang="ts">
  import { onDestroy, untrack } from 'svelte';
  import { api, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { visible } from '../../lib/format';
  import { DISCONNECT_LOSS } from '../../lib/losses';
  import { describeLoss, effectOfMove, isNotMovable, LossWatch, repeat } from './operations';

  interface Props {
    cluster: Schema['ClusterStatus'];
    group: Schema['ClusterGroup'];
    onclose: () => void;
  }

  let { cluster, group, onclose }: Props = $props();

  const { vhost, leader, candidates } = untrack(() => ({
    vhost: group.name ?? '',
    leader: group.leader ?? '',
    candidates: (cluster.nodes ?? [])
      .filter(({ name, being_drained, alarms }) => group.online.includes(name) && !being_drained && !alarms.length)
      .map(({ name }) => name)
      .filter((name) => name !== group.leader),
  }));
  let node = $state(candidates[0] ?? '');
  let wasRefused = $state(false);
  let force = $state(false);
  let isOpen = true;

  async function move(): Promise<void> {
    const body = force ? { vhost, node, force } : { vhost, node };
    const losses = new LossWatch();
    async function step(): Promise<boolean> {
      const answer = await api.post('/api/cluster/transfers', {}, body).catch((error: unknown) => {
        wasRefused ||= isNotMovable(error);
        throw error;
      });
      losses.observe(answer);
      return (answer as { moved: boolean }).moved;
    }
    if (!(await repeat(step, () => isOpen))) return;
    if (losses.vhosts.includes(vhost)) toast(describeLoss(vhost), 'error');
    else toast(`${body.node} now leads virtual host ${vhost}.`);
    if (isOpen) onclose();
  }

  onDestroy(() => (isOpen = false));
</script>

<Dialog title="Move the leader of {vhost}?" {onclose}>
  <Form action="Move leader" danger disabled={!node} onsubmit={move} oncancel={onclose}>
    <p>All its queues move away from {visible(leader)}. {effectOfMove(cluster)} {DISCONNECT_LOSS}</p>
    {#if candidates.length}
      <Field label="New leader">
        <select bind:value={node}>
          {#each candidates as name (name)}<option value={name}>{visible(name)}</option>{/each}
        </select>
      </Field>
      {#if wasRefused}
        <label class="check">
          <input type="checkbox" bind:checked={force} /> Force the move, even if transient messages are lost
        </label>
      {/if}
    {:else}
      <p class="notice warn">No other replica can lead: each is down, drained or has an alarm.</p>
    {/if}
  </Form>
</Dialog>
