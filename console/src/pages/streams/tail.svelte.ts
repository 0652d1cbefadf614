// Follows the end of a stream.

import { untrack } from 'svelte';
import { messageOf, type Schema } from '../../api';

/** The messages that are shown. */
const KEPT_MAX = 100;

type Request = (offset: number, count: number) => Promise<Schema['StreamPage']>;

export class Tail {
  /** The newest first. */
  messages = $state.raw<Schema['StreamMessage'][]>([]);
  /** Messages that were not read, because too many arrived at once. */
  skipped = $state(0);
  error = $state('');
  #next: number | undefined;
  #streamId: string | undefined;
  #isBusy = $state(false);

  /** Whenever `end` moves, reads up to `newest` messages before it. */
  constructor(end: () => number, newest: number, request: Request) {
    let [handled, started] = [-1, this.#next];
    $effect(() => {
      const until = end();
      // A response can stop short of the end, at its limit of bytes.
      const isShort = this.#next !== started && (this.#next ?? until) < until;
      if (this.#isBusy || (until === handled && !isShort)) return;
      // The end moves back if the stream is recreated.
      if (until < handled) [this.messages, this.#next] = [[], undefined];
      [handled, started] = [until, this.#next];
      untrack(() => void this.#read(Math.max(0, until - newest), newest, request));
    });
  }

  async #read(earliest: number, count: number, request: Request): Promise<void> {
    this.#isBusy = true;
    try {
      let start = Math.max(earliest, this.#next ?? 0);
      let page = await request(start, count);
      if (this.#streamId && this.#streamId !== page.stream_id) {
        this.messages = [];
        this.#next = undefined;
        start = earliest;
        page = await request(start, count);
      }
      this.#streamId = page.stream_id;
      this.skipped += start - (this.#next ?? start);
      this.messages = [...page.messages.toReversed(), ...this.messages].slice(0, KEPT_MAX);
      [this.#next, this.error] = [page.next_offset, ''];
    } catch (error) {
      this.error = messageOf(error);
    }
    this.#isBusy = false;
  }
}
