// A replay of dead letters, sent in batches so that it shows progress and can be stopped.

import { onDestroy } from 'svelte';
import { api, messageOf, type Schema } from '../../api';

const BATCH = 1000;

type Counts = Record<'replayed' | 'unroutable' | 'refused' | 'denied', number>;

export interface Progress extends Counts {
  tried: number;
  /** How many messages are expected to be tried. */
  total: number;
  to: Schema['ReplayTo'];
  state: 'running' | 'stopping' | 'stopped' | 'done';
  error?: string;
}

export class Replay {
  progress = $state<Progress>();
  readonly isRunning = $derived(this.progress?.state === 'running' || this.progress?.state === 'stopping');

  /** Leaving the page stops the replay after its current batch. */
  constructor() {
    onDestroy(() => this.stop());
  }

  stop(): void {
    if (this.progress?.state === 'running') this.progress.state = 'stopping';
  }

  /** `request.count` limits the whole replay. */
  async run(queue: { vhost: string; name: string }, request: Schema['Replay'], total: number): Promise<void> {
    if (this.isRunning) return;
    const [to, limit] = [request.to ?? 'queue', request.count ?? Infinity];
    this.progress = { replayed: 0, unroutable: 0, refused: 0, denied: 0, tried: 0, total, to, state: 'running' };
    const progress = this.progress;
    let after: string | null | undefined;
    try {
      do {
        const count = request.ids?.length ?? Math.min(BATCH, limit - progress.tried);
        const result = await api.post('/api/queues/{vhost}/{name}/replay', queue, { ...request, to, count, after });
        for (const outcome of ['replayed', 'unroutable', 'refused', 'denied'] as const) {
          progress[outcome] += result[outcome];
          progress.tried += result[outcome];
        }
        after = progress.tried < limit ? result.next : undefined;
      } while (after && progress.state === 'running');
    } catch (error) {
      progress.error = messageOf(error);
    }
    progress.state = after || progress.error ? 'stopped' : 'done';
  }
}
