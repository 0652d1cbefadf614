// The time range of a search, and the aggregation behind its chart.

import { documentsOf, narrowed, type Target } from './query.svelte';

const [MINUTE, HOUR, DAY] = [60_000, 3_600_000, 86_400_000];

export const RANGES = [
  { id: '10m', title: '10 min', ageMs: 10 * MINUTE },
  { id: '1h', title: '1 h', ageMs: HOUR },
  { id: '1d', title: '1 day', ageMs: DAY },
  { id: '7d', title: '7 days', ageMs: 7 * DAY },
  { id: '30d', title: '30 days', ageMs: 30 * DAY },
  { id: 'all', title: 'All', ageMs: undefined },
];

const BINS_MIN = 60;
const BINS_MAX = 120;
const STEPS_MS = [
  ...[1000, MINUTE].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((size) => size * unit)),
  ...[1, 2, 3, 6, 12, 24, 48, 168, 720].map((size) => size * HOUR),
];

/** `$dateTrunc` counts its bins from the year 2000. */
const ORIGIN_MS = Date.UTC(2000, 0);

/** One run of a filter. */
export interface Search {
  /** JSON, which includes the time range. */
  filter: string;
  /** Undefined if the range is the whole collection. */
  ageMs: number | undefined;
  atMs: number;
}

export interface Timeline {
  /** Empty if the documents are counted. */
  field: string;
  stepMs: number;
  times: number[];
  /** The count; or the average, minimum and maximum. */
  values: (number | null)[][];
}

function stepOf(spanMs: number): number {
  return STEPS_MS.find((step) => spanMs / step <= BINS_MAX) ?? 365 * DAY;
}

function binOf(ms: number, stepMs: number): number {
  return ORIGIN_MS + Math.floor((ms - ORIGIN_MS) / stepMs) * stepMs;
}

/** The range starts with a whole bin. */
export function searchOf(filter: string, ageMs: number | undefined): Search {
  const atMs = Date.now();
  const sinceMs = ageMs && binOf(atMs - ageMs, stepOf(ageMs));
  // An `_id` is at least the time of arrival in microseconds. Its bound also limits a scan that uses no other index.
  const range = sinceMs ? { _received_at: { $gte: sinceMs }, _id: { $gte: sinceMs * 1000 } } : undefined;
  return { filter: narrowed(filter, range), ageMs, atMs };
}

/** When the oldest (1) or newest (-1) document arrived. An index has the answer. */
async function arrival(target: Target, order: 1 | -1, signal: AbortSignal): Promise<number> {
  const body = { sort: { _received_at: order }, limit: 1, projection: { _received_at: 1 } };
  const { documents } = await documentsOf('find', target, JSON.stringify(body), signal);
  return JSON.parse(documents[0] ?? '{}')._received_at ?? Date.now();
}

/** An expression for a document's `_time`, or for its arrival if that is not a plausible time. */
function deviceTime({ atMs }: Search): object {
  const isPlausible = { $and: [{ $gte: ['$_time', ORIGIN_MS] }, { $lte: ['$_time', atMs + 2 * DAY] }] };
  return { $cond: [isPlausible, '$_time', '$_received_at'] };
}

/** The first and last device time of the matches. */
async function deviceSpan(target: Target, search: Search, signal: AbortSignal): Promise<[number, number]> {
  const time = deviceTime(search);
  const group = JSON.stringify({ $group: { _id: null, first: { $min: time }, last: { $max: time } } });
  const body = `{"pipeline":[{"$match":${search.filter}},${group}]}`;
  const { documents } = await documentsOf('aggregate', target, body, signal);
  const { first = search.atMs, last = search.atMs } = JSON.parse(documents[0] ?? '{}');
  return [first, last];
}

/** With `byDevice`, the search still selects documents by their arrival, and the axis has their device times. */
export async function timelineOf(
  target: Target,
  search: Search,
  field: string,
  byDevice: boolean,
  signal: AbortSignal,
): Promise<Timeline> {
  const [from, to] = byDevice
    ? await deviceSpan(target, search, signal)
    : search.ageMs
      ? [search.atMs - search.ageMs, search.atMs]
      : await Promise.all([arrival(target, 1, signal), arrival(target, -1, signal)]);
  const stepMs = stepOf(to - from);
  const outputs = field
    ? { avg: { $avg: `$${field}` }, min: { $min: `$${field}` }, max: { $max: `$${field}` } }
    : { count: { $sum: 1 } };
  // `$min` and `$max` compare values of all types, but this condition matches only numbers.
  const filter = narrowed(search.filter, field ? { [field]: { $gte: -Number.MAX_VALUE } } : undefined);
  const _id = {
    $dateTrunc: { date: byDevice ? deviceTime(search) : '$_received_at', unit: 'second', binSize: stepMs / 1000 },
  };
  const group = JSON.stringify({ $group: { _id, ...outputs } });
  const { documents } = await documentsOf('aggregate', target, `{"pipeline":[{"$match":${filter}},${group}]}`, signal);
  const bins = new Map<number, Record<string, unknown>>(
    documents.map((json) => JSON.parse(json)).map((bin) => [bin._id, bin]),
  );
  // The server's clock can be ahead of the browser's. With few bins, a burst would look like a steady rise.
  const last = [...bins.keys()].reduce((one, other) => Math.max(one, other), binOf(to, stepMs));
  const length = Math.min(Math.max((last - binOf(from, stepMs)) / stepMs + 1, BINS_MIN), 2 * BINS_MAX);
  const times = Array.from({ length }, (_, at) => last - (length - 1 - at) * stepMs);
  const values = Object.keys(outputs).map((output) =>
    times.map((at) => {
      const value = bins.get(at)?.[output];
      return Number.isFinite(value) ? Number(value) : field ? null : 0;
    }),
  );
  return { field, stepMs, times, values };
}
