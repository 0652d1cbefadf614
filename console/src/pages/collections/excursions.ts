// The limits of a field, and the periods in which devices were outside them or silent.

import type { Result } from '../../api';
import { measured, visible } from '../../lib/format';
import type { Latest } from './devices';
import type { Target } from './query.svelte';
import { filterOf, get, type Span } from './series';

const ROUTE = '/api/series/{vhost}/{name}/excursions';

export type Report = Result<'get', typeof ROUTE>;
export type Excursion = Report['excursions'][number];

/** The excursions of the chosen devices, or of all that match the topic filter if none is chosen. */
export async function excursionsOf(
  target: Target,
  selection: { field: string; topic: string; from: string; to: string | undefined },
  chosen: string[],
  signal: AbortSignal,
): Promise<Report> {
  const read = async (topic: string) => (await get(ROUTE, { ...target, ...selection, topic }, signal)).body;
  if (!chosen.length) return read(selection.topic);
  const all: Report = { alerts: [], excursions: [], truncated: false };
  for (const topic of chosen) {
    const { alerts, excursions, truncated } = await read(filterOf(topic));
    all.alerts = alerts;
    all.excursions.push(...excursions.filter((one) => one.topic === topic));
    all.truncated ||= truncated;
  }
  all.excursions.sort((a, b) => b.start - a.start);
  return all;
}

/** Such as "above 8". */
export function conditionOf({ above, below }: Pick<Excursion, 'above' | 'below'>): string {
  if (typeof above === 'number') return `above ${measured(above)}`;
  return typeof below === 'number' ? `below ${measured(below)}` : 'no readings';
}

export function limitsOf(alerts: Report['alerts'], field: string): { label: string; value: number }[] {
  return alerts.flatMap((alert) => {
    const value = alert.above ?? alert.below;
    const label = visible(`${alert.name}: ${conditionOf(alert)}${alert.topic ? ` on ${alert.topic}` : ''}`);
    return alert.field === field && typeof value === 'number' ? [{ label, value }] : [];
  });
}

/** A silence that has not ended lasts until now. Any other excursion is known only up to the latest reading. */
export function spanReader({ devices, atMs }: Latest): (excursion: Excursion) => Span {
  const times = new Map(devices.map(({ topic, time }) => [topic, time]));
  return ({ topic, start, end, silent_seconds }) => [
    start,
    end ?? (silent_seconds ? atMs : (times.get(topic) ?? start)),
  ];
}

/** The parts of a range that the spans cover, in order and without overlaps. */
export function covered(spans: Span[], [from, to]: Span): Span[] {
  const parts: Span[] = [];
  for (const [start, end] of spans.toSorted((a, b) => a[0] - b[0])) {
    const part: Span = [Math.max(start, parts.at(-1)?.[1] ?? from), Math.min(end, to)];
    if (part[0] < part[1]) parts.push(part);
  }
  return parts;
}
