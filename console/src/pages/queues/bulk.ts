// Purges or deletes several queues, with the requests that do it for one.

import { address, api, ApiError, messageOf, session, type Schema } from '../../api';
import { withBound } from '../../api/bound';
import { plural } from '../../lib/format';
import { preparePurge, type Purge } from './purge';

export type Change = 'Purge' | 'Delete';

export interface Target {
  /** Its current state, unless it could not be read. */
  queue: Schema['Queue'];
  /** The messages that a purge has counted. */
  purge?: Purge;
  /** Why it is skipped. */
  obstacle?: string;
  /** Why the change failed. */
  failure?: string;
}

/** A browser has six connections to a server, and the live stream uses one. */
const REQUESTS_AT_ONCE = 4;

/** Starts no further action once the signal is aborted. */
export async function forEach<T>(all: T[], signal: AbortSignal, action: (one: T) => Promise<void>): Promise<void> {
  const rest = all.values();
  const work = async (): Promise<void> => {
    for (const one of rest) if (!signal.aborted) await action(one);
  };
  await Promise.all(Array.from({ length: REQUESTS_AT_ONCE }, work));
}

export async function examine(selected: Schema['Queue'], change: Change): Promise<Target> {
  const { vhost, name } = selected;
  try {
    const queue = await api.get('/api/queues/{vhost}/{name}', { vhost, name, consumer_details: false });
    if (queue.exclusive) return { queue, obstacle: 'it is exclusive' };
    if (change === 'Purge' && queue.type === 'stream') return { queue, obstacle: 'it is a stream' };
    const right = change === 'Purge' ? 'read' : 'configure';
    const may = await api.get('/api/rights/{vhost}', { vhost, queue: name });
    if (!may[right]) return { queue, obstacle: `you lack ${right} permission` };
    if (change === 'Delete') return { queue };
    const purge = await preparePurge(vhost, name);
    return { queue: { ...queue, messages_ready: purge.messages }, purge };
  } catch (error) {
    return { queue: selected, obstacle: reasonOf(error) };
  }
}

/** Returns why it failed, if it did. Unlike `api.delete`, it does not refresh the page. */
export async function apply({ queue, purge }: Target, change: Change): Promise<string | undefined> {
  try {
    await (change === 'Delete' ? deleteUnlessGrown(queue) : purge?.run());
    return undefined;
  } catch (error) {
    return reasonOf(error);
  }
}

async function deleteUnlessGrown({ vhost, name, messages: shown }: Schema['Queue']): Promise<void> {
  const { messages } = await api.get('/api/queues/{vhost}/{name}', { vhost, name, consumer_details: false });
  if (messages > shown) throw new Error(`it has grown to ${plural(messages, 'message')}; delete it on its own page`);
  await withBound(shown, (bound) =>
    session.send(address('/api/queues/{vhost}/{name}', { vhost, name, ...bound }), { method: 'DELETE' }),
  );
}

function reasonOf(error: unknown): string {
  return error instanceof ApiError && error.status === 404 ? 'it no longer exists' : messageOf(error);
}
