// The time range of charts. The intervals are those at which the server keeps samples.

import { route } from './route.svelte';

export const RANGES = [
  { id: '1m', title: '1 min', age: 60, step: 5 },
  { id: '10m', title: '10 min', age: 600, step: 60 },
  { id: '1h', title: '1 h', age: 3600, step: 60 },
  { id: '1d', title: '1 day', age: 86_400, step: 300 },
] as const;

export function range(): (typeof RANGES)[number] {
  return RANGES.find(({ id }) => id === route.get('range')) ?? RANGES[0];
}

type Group = 'lengths' | 'msg_rates' | 'data_rates' | 'node_stats';

/** The query parameters that add samples to a response. */
export function samples<G extends Group>(...groups: G[]): Record<`${G}_age` | `${G}_incr`, number> {
  const { age, step } = range();
  const pairs = groups.flatMap((group) => [
    [`${group}_age`, age],
    [`${group}_incr`, step],
  ]);
  return Object.fromEntries(pairs);
}
