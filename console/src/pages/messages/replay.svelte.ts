// A replay of dead letters, sent in batches so that it shows progress and can be stopped.

import { onDestroy } from 'svelte';
import { api, messageOf, type Schema } from '../../api';
import { addMissed, type Missed } from './missed';

const BATCH = 1000;
const REFUSALS_MAX = 10;

type Counts = Record<'replayed' | 'unroutable' | 'refused' | 'denied', number>;

export interface Progress extends Counts, Missed {
  tried: number;
  missing: number;
  /** How many messages are expected to be tried. */
  total: number;
  to: Schema['ReplayTo'];
  state: 'running' | 'stopping' | 'stopped' | 'done';
  refusals: Schema['RefusedReplay'][];
  /** Replays the messages that stayed, with one more option. */
  allow: (option: string) => Promise<void>;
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
    const allow = (option: string): Promise<void> => {
      const count = progress.tried - progress.replayed;
      return this.run(queue, { ...request, count, [option]: true }, count);
    };
    const counts = { replayed: 0, unroutable: 0, refused: 0, denied: 0, tried: 0, missing: 0 };
    this.progress = { ...counts, total, to, state: 'running', refusals: [], allow };
    const progress: Progress = this.progress;
    let after: string | null | undefined;
    try {
      do {
        const count = request.ids?.length ?? Math.min(BATCH, limit - progress.tried);
        const result = await api.post('/api/queues/{vhost}/{name}/replay', queue, { ...request, to, count, after });
        for (const outcome of ['replayed', 'unroutable', 'refused', 'denied'] as const) {
          progress[outcome] += result[outcome];
          progress.tried += result[outcome];
        }
        progress.missing += result.missing ?? 0;
        addMissed(progress, result);
        const added = result.refusals?.filter((one) => progress.refusals.every(({ reason }) => reason !== one.reason));
        progress.refusals = [...progress.refusals, ...(added ?? [])].slice(0, REFUSALS_MAX);
        after = progress.tried < limit ? result.next : undefined;
      } while (after && progress.state === 'running');
    } catch (error) {
      progress.error = messageOf(error);
    }
    progress.state = after || progress.error ? 'stopped' : 'done';
  }
}
