// The messages of a move, copy or replay that a target may have missed.

import type { Schema } from '../../api';

const TARGETS_MAX = 100;

export type Missed = Pick<Schema['ReplayResult'], 'incomplete' | 'left_out'>;

/** Adds the counts of one response to `total`. */
export function addMissed(total: Missed, result: Missed): void {
  const counts = new Map<string, number>();
  for (const { target, missed } of [...(total.left_out ?? []), ...(result.left_out ?? [])]) {
    counts.set(target, (counts.get(target) ?? 0) + missed);
  }
  total.incomplete = (total.incomplete ?? 0) + (result.incomplete ?? 0);
  total.left_out = [...counts].slice(0, TARGETS_MAX).map(([target, missed]) => ({ target, missed }));
}
