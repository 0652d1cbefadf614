// Queries on collections. They can be expensive, so each runs once unless its page calls `repeatQueries`.

import { address, messageOf, session } from '../../api';
import { stream } from '../../api/stream.svelte';
import type { Path } from '../../api/types';
import { bytes } from '../../lib/format';
import { partsOf } from './rows';

export interface Target {
  vhost: string;
  name: string;
}

export const PAGE_ROWS = 50;

/** The console stops reading a response here. The largest document has 16 MiB. */
const RESPONSE_BYTES_MAX = 20 << 20;

/** The pause before queries are repeated is this many times their duration, within these limits. */
const PAUSE_FACTOR = 10;
const PAUSE_MS_MIN = 5000;
const PAUSE_MS_MAX = 300_000;

/** The number of running queries, and the time from which they may be repeated. */
const load = { running: 0, repeatAt: 0 };

interface Answer {
  json: string;
  /** Whether the console stopped reading. */
  isCut: boolean;
  /** Whether the server left out results. */
  isTruncated: boolean;
}

export interface Outcome<T> {
  /** Keeps its value while the next query runs. */
  readonly data: T | undefined;
  readonly error: string | undefined;
  readonly isRunning: boolean;
}

/** Runs a query, and again when state changes that it reads before its first `await`. That cancels the previous one. */
export function queried<T>(run: (signal: AbortSignal) => Promise<T>): Outcome<T> {
  let ended = $state.raw<{ data?: T; error?: string }>({});
  let isRunning = $state(true);
  $effect(() => {
    const abort = new AbortController();
    const end = (outcome: typeof ended) => abort.signal.aborted || ([ended, isRunning] = [outcome, false]);
    isRunning = true;
    paced(run(abort.signal)).then(
      (data) => end({ data }),
      (error: unknown) => end({ error: messageOf(error) }),
    );
    return () => abort.abort();
  });
  return {
    get data() {
      return ended.data;
    },
    get error() {
      return isRunning ? undefined : ended.error;
    },
    get isRunning() {
      return isRunning;
    },
  };
}

async function paced<T>(query: Promise<T>): Promise<T> {
  const start = performance.now();
  load.running++;
  try {
    return await query;
  } finally {
    const now = performance.now();
    const pause = Math.min(Math.max(PAUSE_FACTOR * (now - start), PAUSE_MS_MIN), PAUSE_MS_MAX);
    load.running--;
    load.repeatAt = Math.max(load.repeatAt, now + pause);
  }
}

/** Calls `repeat` after each pause between the page's queries, unless the page is hidden or its updates are paused. */
export function repeatQueries(repeat: () => void): void {
  $effect(() => {
    load.repeatAt = 0;
    const timer = setInterval(() => {
      const isWatched = !document.hidden && !stream.isPaused && !stream.lostAt && !session.isExpired;
      if (isWatched && !load.running && performance.now() >= load.repeatAt) repeat();
    }, 1000);
    return () => clearInterval(timer);
  });
}

/** The body is text, so that the server gets a query as it was typed. */
export async function post(
  path: Path<'post'>,
  parameters: object,
  body: string,
  signal?: AbortSignal,
): Promise<Answer> {
  const response = await session.send(address(path, parameters), { method: 'POST', body, signal });
  const [reader, decoder] = [response.body?.getReader(), new TextDecoder()];
  const isTruncated = response.headers.has('Menzil-Truncated');
  let [json, size] = ['', 0];
  try {
    for (let read = await reader?.read(); read && !read.done; read = await reader?.read()) {
      json += decoder.decode(read.value, { stream: true });
      if ((size += read.value.length) <= RESPONSE_BYTES_MAX) continue;
      void reader?.cancel();
      return { json, isCut: true, isTruncated };
    }
  } catch {
    // A query that fails after its first documents ends with a line that says why.
    throw new Error(/\nerror: (.*)\n$/.exec(json)?.[1] ?? 'The result is incomplete. Run the query again.');
  }
  return { json, isCut: false, isTruncated };
}

/** The JSON of each document that a query returns, up to the limit for a response. */
export async function documentsOf(
  kind: 'find' | 'aggregate',
  target: Target,
  body: string,
  signal?: AbortSignal,
): Promise<{ documents: string[]; isCut: boolean; isTruncated: boolean }> {
  const { json, isCut, isTruncated } = await post(`/api/collections/{vhost}/{name}/${kind}`, target, body, signal);
  const documents = partsOf(json);
  if (isCut && !documents.length) throw tooLarge();
  return { documents, isCut, isTruncated };
}

export function tooLarge(): Error {
  return new Error(`The result exceeds ${bytes(RESPONSE_BYTES_MAX)}. Select less, or use menzil documents.`);
}

/** Undefined if the text is one JSON object or array, like the example. Only then may it become part of a body. */
export function mistakeIn(what: string, text: string, example: string): string | undefined {
  try {
    JSON.parse(text);
  } catch (error) {
    return `The ${what} is not valid JSON: ${messageOf(error)}. Write it like ${example}`;
  }
  if (text.trimStart()[0] === example[0]) return undefined;
  return `The ${what} must be a JSON ${example[0] === '[' ? 'array' : 'object'}, such as ${example}`;
}

/** The JSON of a filter with further conditions. */
export function narrowed(filter: string, condition: object | undefined): string {
  return condition ? `{"$and":[${filter},${JSON.stringify(condition)}]}` : filter;
}

/** A number in the address, or 0. */
export function naturalOf(text: string): number {
  return /^\d{1,16}$/.test(text) ? Number(text) : 0;
}
