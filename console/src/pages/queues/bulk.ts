// Purges or deletes several queues, with the requests that do it for one.

import { address, api, ApiError, messageOf, session, type Schema } from '../../api';

export type Change = 'Purge' | 'Delete';

export interface Target {
  /** Its current state, unless it could not be read. */
  queue: Schema['Queue'];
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
    return may[right] ? { queue } : { queue, obstacle: `you lack ${right} permission` };
  } catch (error) {
    return { queue: selected, obstacle: reasonOf(error) };
  }
}

/** Returns why it failed, if it did. Unlike `api.delete`, it does not refresh the page. */
export function apply({ vhost, name }: Schema['Queue'], change: Change): Promise<string | undefined> {
  const path = address(`/api/queues/{vhost}/{name}${change === 'Purge' ? '/contents' : ''}`, { vhost, name });
  return session.send(path, { method: 'DELETE' }).then(() => undefined, reasonOf);
}

function reasonOf(error: unknown): string {
  return error instanceof ApiError && error.status === 404 ? 'it no longer exists' : messageOf(error);
}
