// A scan of a queue that proceeds in parts, each continuing where the last one stopped.

import { untrack } from 'svelte';
import { messageOf } from '../../api';

interface Part {
  scanned: number;
  next?: string | null;
}

export class Scan<P extends Part> {
  /** Undefined until the first response. */
  parts = $state.raw<P[]>();
  error = $state('');
  isBusy = $state(false);
  readonly scanned = $derived(this.parts?.reduce((sum, part) => sum + part.scanned, 0) ?? 0);
  readonly next = $derived(this.parts?.at(-1)?.next ?? undefined);
  #request: (after: string | undefined) => Promise<P>;
  #run = 0;

  /** The scan starts again whenever the state changes that `request` reads. */
  constructor(request: (after: string | undefined) => Promise<P>) {
    this.#request = request;
    $effect(() => void this.restart());
  }

  restart(): Promise<void> {
    return this.#load([], undefined);
  }

  more(): Promise<void> {
    return this.#load(this.parts ?? [], this.next);
  }

  async #load(before: P[], after: string | undefined): Promise<void> {
    const run = ++this.#run;
    untrack(() => (this.isBusy = true));
    try {
      const part = await this.#request(after);
      if (run === this.#run) [this.parts, this.error] = [[...before, part], ''];
    } catch (error) {
      if (run === this.#run) this.error = messageOf(error);
    }
    if (run === this.#run) this.isBusy = false;
  }
}
