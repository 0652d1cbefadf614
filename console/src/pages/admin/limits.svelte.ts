// The limits of virtual hosts and users, and their current use.

import { api, session } from '../../api';
import { stream } from '../../api/stream.svelte';
import { bytes, count } from '../../lib/format';
import { pageOf, requested } from './request.svelte';

export type Kind = 'vhost' | 'user';
export type Amounts = Record<string, number | undefined>;

export const OWNER = { vhost: 'Virtual host', user: 'User' };
export const LIMITS = {
  vhost: { 'max-connections': 'Connections', 'max-queues': 'Queues', 'max-bytes': 'Bytes' },
  user: { 'max-connections': 'Connections', 'max-channels': 'Channels' },
};

const REFRESH_MS = 10_000;

/** Only administrators may read a single virtual host. */
async function quotaUseOf(vhost: string): Promise<number | undefined> {
  if (!session.has('administrator')) return undefined;
  const found = await api.get('/api/vhosts/{vhost}', { vhost, columns: 'name,quota_used_bytes' });
  return found.quota_used_bytes ?? undefined;
}

async function useOf(kind: Kind, owner: string): Promise<Amounts> {
  if (kind === 'vhost') {
    const { object_totals: totals } = await api.get('/api/overview', { vhost: owner, columns: 'object_totals' });
    // Other users see only their own connections.
    const connections = session.has('monitoring') ? totals.connections : undefined;
    return { 'max-connections': connections, 'max-queues': totals.queues, 'max-bytes': await quotaUseOf(owner) };
  }
  const query = { user: owner, page: 1, page_size: 500, columns: 'channels' };
  const page = pageOf(await api.get('/api/connections/username/{user}', query));
  const channels = page?.items.reduce((sum, one) => sum + (one.channels ?? 0), 0);
  return { 'max-connections': page?.total_count, 'max-channels': (page?.page_count ?? 0) > 1 ? undefined : channels };
}

/** Polls the use of each owner, because a page cannot watch a route for every row. */
export function polledUse(kind: () => Kind, owners: () => string[]): (owner: string) => Amounts {
  let round = $state(0);
  $effect(() => {
    const timer = setInterval(() => document.hidden || stream.isPaused || round++, REFRESH_MS);
    return () => clearInterval(timer);
  });
  const all = requested(
    () => ({ kind: kind(), owners: owners(), round }),
    async ({ kind, owners }) => {
      const found: { owner: string; use: Amounts }[] = [];
      for (const owner of owners) found.push({ owner, use: await useOf(kind, owner).catch(() => ({})) });
      return found;
    },
  );
  return (owner) => all.data?.find((one) => one.owner === owner)?.use ?? {};
}

/** Such as "3 of 10". A negative limit means none. */
export function usage(name: string, used: number | undefined, limit = -1): string {
  const format = name === 'max-bytes' ? bytes : count;
  if (used === undefined) return limit < 0 ? 'No limit' : `At most ${format(limit)}`;
  return limit < 0 ? `${format(used)} in use, no limit` : `${format(used)} of ${format(limit)}`;
}

export function usageTone(used: number | undefined, limit = -1): 'lost' | 'warn' | undefined {
  if (used === undefined || limit < 0 || used < limit * 0.8) return undefined;
  return used < limit ? 'warn' : 'lost';
}

/** Sets a limit, or clears it if there is no value. */
export function setLimit(kind: Kind, owner: string, name: string, value: number | undefined): Promise<unknown> {
  if (kind === 'vhost') {
    const [path, key] = ['/api/vhost-limits/{vhost}/{name}', { vhost: owner, name }] as const;
    return value === undefined ? api.delete(path, key) : api.put(path, key, { value });
  }
  const [path, key] = ['/api/user-limits/{user}/{name}', { user: owner, name }] as const;
  return value === undefined ? api.delete(path, key) : api.put(path, key, { value });
}
