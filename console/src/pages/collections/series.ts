// Requests to the series of a collection, and the lines that are drawn from their results.

import { address, ApiError, session, type Schema } from '../../api';
import { jsonOf } from '../../api/http';
import type { Parameters, Result } from '../../api/types';
import type { Target } from './query.svelte';

export type Device = Schema['SeriesValue'];
type Bucket = Schema['SeriesBucket'] & Record<string, unknown>;
export type Span = [from: number, to: number];

/** The chart has a colour for each line. */
export const LINES_MAX = 8;

/** The value of `by` that gives one line for all devices. It cannot be the name of a level. */
export const TOGETHER = '*';

export const SPAN_MIN_MS = 10_000;

export const TIME_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** The periods of one line, and of all groups in one response. */
const BUCKETS_MAX = 400;
const CELLS_MAX = 50_000;

const UNITS_MS: Record<string, number> = {
  ...{ ms: 1, s: 1000, m: 60_000, h: 3_600_000 },
  ...{ d: 86_400_000, w: 604_800_000, mo: 2_629_746_000, y: 31_556_952_000 },
};

const ROUTE = '/api/series/{vhost}/{name}';

export interface Selection {
  field: string;
  /** An MQTT topic filter, or empty. */
  topic: string;
  /** `topic`, the name of a level, or `TOGETHER`. */
  by: string;
  /** The topics to draw if `by` is `topic`. */
  topics: string[];
  span: Span;
}

export interface Lines {
  selection: Selection;
  lines: { label: string; buckets: Bucket[] }[];
  /** The number of values that the level has, or 0 if the lines are not by a level. */
  groups: number;
  /** Such as `15m`. */
  step: string;
  isTruncated: boolean;
}

/** Undefined continues a line, and null interrupts it. */
type Values = (number | null | undefined)[];

export async function get<P extends `${typeof ROUTE}${'' | '/fields' | '/latest' | '/excursions'}`>(
  path: P,
  parameters: Parameters<'get', P>,
  signal: AbortSignal,
): Promise<{ body: Result<'get', P>; headers: Headers }> {
  const response = await session.send(address(path, parameters), { signal });
  return { body: await jsonOf(response), headers: response.headers };
}

/** The fields of a collection, or the server's reason why its series are not available yet. */
export async function fieldsOf(target: Target, signal: AbortSignal): Promise<Schema['SeriesFields'] | string> {
  try {
    return (await get(`${ROUTE}/fields`, target, signal)).body;
  } catch (error) {
    if (error instanceof ApiError && error.status === 503) return error.message;
    throw error;
  }
}

export async function devicesOf(target: Target, field: string, topic: string, signal: AbortSignal): Promise<Device[]> {
  return (await get(`${ROUTE}/latest`, { ...target, field, topic }, signal)).body;
}

export async function linesOf(target: Target, selection: Selection, signal: AbortSignal): Promise<Lines> {
  const { field, topic, by, topics, span } = selection;
  const result: Lines = { selection, lines: [], groups: 0, step: '', isTruncated: false };
  const common = { ...target, field, topic, by: by === TOGETHER ? undefined : by };
  const range = { from: String(span[0]), to: String(span[1]), timezone: TIME_ZONE };
  // The first response determines the step of the others.
  const read = async (topic: string, buckets = BUCKETS_MAX): Promise<Bucket[]> => {
    const { body, headers } = await get(ROUTE, { ...common, ...range, topic, buckets, step: result.step }, signal);
    result.step = headers.get('Menzil-Step') ?? '';
    result.isTruncated ||= headers.has('Menzil-Truncated');
    return body;
  };
  if (by === TOGETHER) {
    result.lines.push({ label: topic || 'All devices', buckets: await read(topic) });
  } else if (by === 'topic') {
    for (const label of topics) {
      const buckets = await read(filterOf(label));
      result.lines.push({ label, buckets: buckets.filter((bucket) => bucket.topic === label) });
    }
  } else {
    // One long period lists the level's values, whose number limits the periods of each.
    const totals: Bucket[] = (await get(ROUTE, { ...common, step: '100y' }, signal)).body;
    const values = [...new Set(totals.map((total) => total[by]))].sort((a, b) => byName(String(a), String(b)));
    const buckets = await read(topic, Math.min(BUCKETS_MAX, Math.ceil(CELLS_MAX / values.length)));
    result.groups = values.length;
    result.lines = values.slice(0, LINES_MAX).map((value) => ({
      label: String(value ?? `(no ${by})`),
      buckets: buckets.filter((bucket) => bucket[by] === value),
    }));
  }
  return result;
}

/** As `linesOf`, but the span starts at the first reading if a quarter of the chart would otherwise be empty. */
export async function fittedLinesOf(target: Target, selection: Selection, signal: AbortSignal): Promise<Lines> {
  const result = await linesOf(target, selection, signal);
  const [from, to] = selection.span;
  const first = Math.min(...result.lines.map(({ buckets }) => buckets[0]?.time ?? Infinity));
  const start = Math.min(first, to - SPAN_MIN_MS);
  if (first === Infinity || result.isTruncated || start - from < (to - from) / 4) return result;
  return linesOf(target, { ...selection, span: [start, to] }, signal);
}

/** A filter that matches a topic. It can match others too, because a routing key can contain wildcard characters. */
export function filterOf(topic: string): string {
  return topic.replace(/[^/]+/g, (level) => (/[+#]/.test(level) ? '+' : level));
}

/** Orders `s2` before `s10`. */
export const byName = new Intl.Collator('en-US', { numeric: true }).compare;

export function millisecondsOf(step: string): number {
  return parseInt(step) * (UNITS_MS[step.replace(/^\d+/, '')] ?? 1);
}

function quantile(numbers: number[], fraction: number): number {
  return numbers.toSorted((a, b) => a - b)[Math.floor((numbers.length - 1) * fraction)] ?? 0;
}

/**
 * The times of the buckets after which a line is interrupted: those followed by empty periods of over twice the usual
 * time between readings. With a step shorter than that time, most periods are empty although no reading is missing.
 */
function gapsOf(buckets: Bucket[], stepMs: number, isOneDevice: boolean): Set<number> {
  const distances = buckets.slice(1).map(({ time }, at) => time - (buckets[at]?.time ?? 0));
  // The devices of a group can report in bursts, and their count says nothing about the time between those.
  const usual = quantile(distances, isOneDevice ? 0.5 : 0.9);
  const readings = isOneDevice
    ? quantile(
        buckets.map(({ count }) => count),
        0.5,
      )
    : 1;
  const intervalMs = usual > 1.5 * stepMs ? usual : stepMs / readings;
  // Days and months vary in length.
  const distanceMax = stepMs + Math.max(2 * intervalMs, stepMs / 2);
  return new Set(buckets.filter((_, at) => (distances[at] ?? 0) > distanceMax).map(({ time }) => time));
}

/** Puts the averages of all lines, and their minimums and maximums, on one time axis. */
export function aligned({ selection, lines, step }: Lines): {
  times: number[];
  values: Values[];
  bands: [Values, Values][];
} {
  const stepMs = millisecondsOf(step);
  const all = lines.map(({ buckets }) => ({
    byTime: new Map(buckets.map((bucket) => [bucket.time, bucket])),
    gaps: gapsOf(buckets, stepMs, selection.by === 'topic'),
    end: buckets.at(-1)?.time,
  }));
  const needed = all.flatMap(({ byTime, gaps }) => [...byTime.keys(), ...[...gaps].map((time) => time + stepMs)]);
  const times = [...new Set(needed)].sort((a, b) => a - b);
  const column = ({ byTime, gaps, end }: (typeof all)[number], name: 'avg' | 'min' | 'max'): Values => {
    let isSilent = true;
    return times.map((time) => {
      const bucket = byTime.get(time);
      if (!bucket) return isSilent ? null : undefined;
      isSilent = gaps.has(time) || time === end;
      return bucket[name];
    });
  };
  return {
    times,
    values: all.map((line) => column(line, 'avg')),
    bands: all.map((line) => [column(line, 'min'), column(line, 'max')]),
  };
}
