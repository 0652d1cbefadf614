// Drains and revives nodes, and moves leaders. Each confirmation says what happens to clients.

import { api, ApiError, type Schema } from '../../api';
import { attempt, confirm, feedback, toast, type Confirmation } from '../../lib/feedback.svelte';
import { plural } from '../../lib/format';
import { DISCONNECT_LOSS } from '../../lib/losses';

const STEP_MS = 500;

/** What a move of leaders does to the clients of their virtual hosts. */
export function effectOfMove({ feature_level = 0 }: Schema['ClusterStatus']): string {
  return feature_level < 2
    ? 'While a node runs release 0.2.0, all clients of a virtual host that moves are disconnected, and its transient queues and messages are lost.'
    : 'AMQP 0-9-1 and MQTT clients of a virtual host that moves see only a pause, and its other clients are disconnected. With cluster_keep_connections off or a full disk, all are disconnected, and transient queues are lost. A move that would lose transient messages is refused.';
}

export async function drain(node: string): Promise<void> {
  const [{ connections }, cluster] = await Promise.all([
    api.get('/api/nodes/{node}/maintenance', { node }),
    api.get('/api/cluster', {}),
  ]);
  const led = cluster.nodes?.find(({ name }) => name === node)?.leaders;
  const moves = led
    ? ` Other nodes take over the leadership of ${plural(led, 'virtual host')}. ${effectOfMove(cluster)}`
    : '';
  // In a cluster, the count includes the clients of other nodes that this one serves as their leader.
  const clients = cluster.enabled
    ? 'the connections that clients made to this node'
    : plural(connections, 'client connection');
  confirm({
    title: `Drain ${node}?`,
    text: `This closes ${clients} and refuses new ones until the node is revived or restarted. Their unacknowledged messages are requeued. ${DISCONNECT_LOSS}${moves} This console keeps working.`,
    action: 'Drain node',
    run: () => runDrain(node, false),
    afterRefusal: (error) => (isNotMovable(error) ? forcedDrainQuestion(node, error.message) : undefined),
  });
}

/** Whether the server has refused a move because it would lose messages. */
export function isNotMovable(error: unknown): error is ApiError {
  return error instanceof ApiError && error.kind === 'not_movable';
}

function forcedDrainQuestion(node: string, reason: string): Confirmation {
  return {
    title: `Force the drain of ${node}?`,
    text: `The drain was refused, and ${reason}. The loss cannot be undone.`,
    action: 'Drain and lose messages',
    mustType: 'force',
    run: () => runDrain(node, true),
  };
}

/** Starts a drain, and waits while its dialog is open until other nodes have taken over. */
async function runDrain(node: string, force: boolean): Promise<void> {
  const asked = feedback.confirmation;
  await api.put('/api/nodes/{node}/maintenance', { node }, force ? { force } : {});
  async function step(): Promise<Schema['Maintenance'] | false> {
    const state = await api.get('/api/nodes/{node}/maintenance', { node });
    return !state.handing_over && state;
  }
  const state = await repeat(step, () => feedback.confirmation === asked);
  if (state?.loss) toast(`During the drain, ${state.loss}.`, 'error');
  if (state?.refusal) throw new ApiError(409, 'not_movable', state.refusal);
}

/** Finds the losses during an operation, by comparing the `loss_terms` of its responses. */
export class LossWatch {
  #first?: Map<string, number>;
  /** The virtual hosts whose leaders have changed without their transient messages. */
  vhosts: string[] = [];

  observe(answer: unknown): void {
    const terms = Object.entries((answer as { loss_terms?: Record<string, number> }).loss_terms ?? {});
    const first = (this.#first ??= new Map(terms));
    this.vhosts = terms.filter(([vhost, term]) => term > (first.get(vhost) ?? 0)).map(([vhost]) => vhost);
  }
}

export function describeLoss(vhost: string): string {
  return `The leader of virtual host ${vhost} has changed, and any transient messages were lost.`;
}

export function revive(node: string): Promise<void> {
  return attempt(() => api.delete('/api/nodes/{node}/maintenance', { node }), `${node} accepts connections again.`);
}

/** Repeats a step until it returns a result, or is no longer wanted. An election only delays it. */
export async function repeat<T>(step: () => Promise<T | false>, isWanted: () => boolean): Promise<T | undefined> {
  while (isWanted()) {
    const result = await step().catch((error: unknown) => {
      if (error instanceof ApiError && error.status === 503 && !error.message.startsWith('no quorum'))
        return false as const;
      throw error;
    });
    if (result) return result;
    await new Promise((resolve) => setTimeout(resolve, STEP_MS));
  }
  return undefined;
}

export function rebalance(cluster: Schema['ClusterStatus']): void {
  const losses = new LossWatch();
  async function step(): Promise<Record<string, string> | false> {
    const answer = await api.post('/api/cluster/rebalance', {});
    losses.observe(answer);
    const { balanced, not_moved = {} } = answer as { balanced: boolean; not_moved?: Record<string, string> };
    return balanced && not_moved;
  }
  async function run(): Promise<void> {
    const notMoved = await repeat(step, () => feedback.confirmation?.run === run);
    const reasons = Object.entries(notMoved ?? {}).map(([vhost, why]) => `Virtual host ${vhost} did not move: ${why}.`);
    reasons.push(...losses.vhosts.map(describeLoss));
    if (reasons.length) toast(reasons.join(' '), 'error');
    else toast(notMoved ? 'The cluster is balanced.' : 'The rebalance was stopped. Moves that had begun will finish.');
  }
  const copies = (cluster.nodes?.length ?? 0) > 3 ? ' Replicas move first, which copies their messages.' : '';
  confirm({
    title: 'Rebalance the cluster?',
    text: `This spreads the leaders over the running nodes that are not drained and have no alarm.${copies} ${effectOfMove(cluster)} ${DISCONNECT_LOSS} It continues while this dialog is open.`,
    action: 'Rebalance',
    run,
  });
}
