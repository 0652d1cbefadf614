// The ages of the oldest messages of a queue or an MQTT session.

import type { Schema } from '../api';
import type { Column } from '../components/column';
import { duration } from './format';

type State = 'ready' | 'unacknowledged';
type Ages = Pick<Schema['Queue'], `oldest_${State}_${'seconds' | 'is_lower_bound'}`>;

export function age(seconds: number, isLowerBound: boolean): string {
  return `${isLowerBound ? '≥ ' : ''}${duration(seconds * 1000)}`;
}

export function ageColumn<Row extends Ages>(title: string, state: State): Column<Row> {
  return {
    title,
    sort: `oldest_${state}_seconds`,
    value: (row) => row[`oldest_${state}_seconds`],
    as: (seconds, row) => age(seconds, row[`oldest_${state}_is_lower_bound`]),
  };
}

/** The key figure for the oldest ready message, with the oldest unacknowledged one as its note. */
export function ageFigure(of: Ages): { label: string; value: string; note: string | undefined } {
  const [ready, unacked] = (['ready', 'unacknowledged'] as const).map((state) => {
    const seconds = of[`oldest_${state}_seconds`];
    return typeof seconds === 'number' ? age(seconds, of[`oldest_${state}_is_lower_bound`]) : undefined;
  });
  return { label: 'Oldest ready', value: ready ?? 'None', note: unacked && `unacked: ${unacked}` };
}
