// One stream of server-sent events carries the responses of all routes that the page watches.

import { address, ApiError, missingNames } from './http';
import { session } from './session.svelte';
import type { Schema } from './types';

type Listener = (body: unknown, error?: ApiError, missing?: string) => void;

/** The server sends something every second. */
const STALLED_MS = 3000;
const SILENCE_MS_MAX = 15_000;

class Stream {
  #listeners = new Map<Listener, string>();
  #abort = new AbortController();
  #timer: number | undefined;
  #stallTimer: number | undefined;
  #failures = 0;
  /** The server has been silent for a few seconds, which is too short to give up the connection. */
  isStalled = $state(false);
  /** When the last data arrived, while the server cannot be reached. */
  lostAt = $state<number>();
  /** Why the server refuses the stream, if it does. */
  refusal = $state<string>();
  /** Shows no changes except the user's own. */
  isPaused = $state(false);
  /** Counts the changes that the user has made. */
  changes = $state(0);

  constructor() {
    // A browser has six connections to a server for all its tabs, so a hidden tab gives its own up.
    document.addEventListener('visibilitychange', () => this.reopen());
  }

  /** Calls the listener with each new response of a path, until the returned function is called. */
  watch(path: string, listener: Listener): () => void {
    this.#listeners.set(listener, path);
    this.reopen();
    return () => {
      this.#listeners.delete(listener);
      this.reopen();
    };
  }

  /** A new stream starts with current responses. */
  reopen(afterMs = 0): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => void this.#open(), afterMs);
  }

  /** Refreshes everything live after a change by the user, even while updates are paused. */
  showChange(): void {
    this.changes++;
    this.reopen();
  }

  #expectData(): void {
    this.#stallTimer ??= setTimeout(() => (this.isStalled = true), STALLED_MS);
  }

  #endStall(): void {
    clearTimeout(this.#stallTimer);
    [this.#stallTimer, this.isStalled] = [undefined, false];
  }

  async #open(): Promise<void> {
    this.#abort.abort();
    const abort = (this.#abort = new AbortController());
    const paths = [...this.#listeners.values()].filter((path, at, all) => all.indexOf(path) === at);
    if (!paths.length || !session.token || session.isExpired || document.hidden) return this.#endStall();
    this.#expectData();
    let heardAt = Date.now();
    const silence = new AbortController();
    const watchdog = setInterval(() => Date.now() - heardAt > SILENCE_MS_MAX && silence.abort(), 1000);
    try {
      const signal = AbortSignal.any([abort.signal, silence.signal]);
      const response = await session.send(address('/api/live', { watch: paths }), { signal });
      const answered: boolean[] = [];
      for await (const line of lines(response)) {
        [heardAt, this.#failures, this.lostAt, this.refusal] = [Date.now(), 0, undefined, undefined];
        this.#endStall();
        this.#expectData();
        if (!line.startsWith('data: ')) continue;
        const { watch, status, body, missing_vhosts } = JSON.parse(line.slice(6)) as Schema['LiveEvent'];
        if (this.isPaused && answered[watch]) continue;
        answered[watch] = true;
        const error = status < 400 ? undefined : ApiError.of(status, body);
        const missing = missingNames(missing_vhosts);
        for (const [listener, path] of this.#listeners) if (path === paths[watch]) listener(body, error, missing);
      }
    } catch (error) {
      if (abort.signal.aborted) return;
      const status = error instanceof ApiError ? error.status : 0;
      if (status !== 401) this.lostAt ??= heardAt;
      this.refusal = error instanceof ApiError && status ? error.message : undefined;
    } finally {
      clearInterval(watchdog);
    }
    if (!abort.signal.aborted) this.reopen(Math.min(250 * 2 ** this.#failures++, 4000));
  }
}

async function* lines(response: Response): AsyncGenerator<string> {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let read = await reader?.read(); read && !read.done; read = await reader?.read()) {
    const all = (rest + read.value).split('\n');
    rest = all.pop() ?? '';
    yield* all;
  }
}

export const stream = new Stream();
