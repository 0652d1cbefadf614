// A move, copy, export or deletion of messages, which shows its progress and can be stopped.

import { onDestroy } from 'svelte';
import { address, api, messageOf, session, type Schema } from '../../api';
import { download } from '../../lib/download';
import { addMissed, type Missed } from './missed';

export type Action = 'move' | 'copy' | 'export' | 'delete';

/** The messages of a queue that an action applies to. Without conditions and IDs, all that are ready. */
export interface Selection {
  vhost: string;
  name: string;
  /** The options of a scan. */
  conditions: Record<string, string>;
  id?: string | undefined;
}

export interface Progress extends Missed {
  affected: number;
  scanned: number;
  /** How many messages will be scanned, if that is known. */
  total: number | undefined;
  skipped: number;
  unacknowledged: number;
  state: 'running' | 'stopping' | 'stopped' | 'done';
  /** After a dry run, the position that selects only what it has counted. */
  counted?: string | null | undefined;
  cause?: Schema['TransferResult']['stopped'];
  reason?: string | null | undefined;
}

const PATHS = {
  move: '/api/queues/{vhost}/{name}/move',
  copy: '/api/queues/{vhost}/{name}/copy',
  delete: '/api/queues/{vhost}/{name}/delete-messages',
} as const;

const NEWLINE = 10;
/** The last line of an export that could not examine every message. */
const MISSING_REPORT = /\{"missing":(\d+),"destroyed":\d+\}\n$/;
const MISSING_REPORT_BYTES_MAX = 100;

function filterOf({
  header,
  property,
  size_min,
  cause,
  ...texts
}: Record<string, string>): Schema['MessageConditions'] {
  if (size_min && !/^\d+$/.test(size_min)) throw new Error('The minimum size must be a whole number.');
  return {
    ...texts,
    header: header ? [header] : [],
    property: property ? [property] : [],
    size_min: size_min ? Number(size_min) : null,
    cause: cause ? JSON.parse(cause) : null,
  };
}

export class Transfer {
  progress = $state<Progress>();
  readonly isRunning = $derived(this.progress?.state === 'running' || this.progress?.state === 'stopping');
  #selection: Selection;
  #isClosed = false;

  /** Leaving the page stops the work after its current request. */
  constructor(selection: Selection) {
    this.#selection = selection;
    onDestroy(() => {
      this.#isClosed = true;
      this.stop();
    });
  }

  stop(): void {
    if (this.progress?.state === 'running') this.progress.state = 'stopping';
  }

  /** Checks the request and fixes the messages that it applies to. It changes nothing. */
  start(action: keyof typeof PATHS, fields: Schema['TransferRequest'] = {}): Promise<Schema['TransferResult']> {
    return this.#request(action, { ...fields, count: 0, dry_run: true });
  }

  /** `start` is the result of that method. `fields.count` limits the whole run. */
  async run(
    action: keyof typeof PATHS,
    start: Schema['TransferResult'],
    fields: Schema['TransferRequest'] = {},
  ): Promise<Progress> {
    const progress = this.#begin(this.#selection.id ? 1 : start.remaining);
    let after = start.next;
    try {
      while (after && progress.state === 'running') {
        const left = fields.count && fields.count - progress.affected;
        const result = await this.#request(action, { ...fields, after, count: left });
        for (const count of ['affected', 'scanned', 'skipped'] as const) progress[count] += result[count];
        [progress.cause, progress.reason] = [result.stopped, result.reason];
        [progress.unacknowledged, after] = [result.unacknowledged, result.next];
        progress.counted = result.counted;
        addMissed(progress, result);
        if (progress.affected === fields.count) after = null;
      }
    } catch (error) {
      progress.reason = `${messageOf(error)} The last request may have handled more messages`;
    }
    progress.state = after || progress.reason ? 'stopped' : 'done';
    return progress;
  }

  /** Saves a file only if the whole response has arrived. */
  async export(): Promise<void> {
    const { vhost, name, conditions } = this.#selection;
    const options = { vhost, name, ...conditions, report_missing: true };
    const response = await session.send(address('/api/queues/{vhost}/{name}/export', options));
    const header = (which: string): number => Number(response.headers.get(`Menzil-${which}`));
    const progress = this.#begin(Object.keys(conditions).length ? undefined : header('Ready'));
    progress.unacknowledged = header('Unacknowledged');
    // A browser can keep blobs on disk.
    const [reader, parts] = [response.body?.getReader(), [] as Blob[]];
    try {
      for (let part; progress.state === 'running' && (part = (await reader?.read())?.value);) {
        parts.push(new Blob([part]));
        progress.scanned = progress.affected += part.reduce((lines, byte) => lines + Number(byte === NEWLINE), 0);
      }
      if (progress.state === 'running') progress.skipped = Math.max(header('Expected') - progress.affected, 0);
      await reader?.cancel();
    } catch {
      progress.reason = 'The connection ended early. The server log has the cause';
    }
    let file = new Blob(parts);
    const report = MISSING_REPORT.exec(await file.slice(-MISSING_REPORT_BYTES_MAX).text());
    if (report) {
      file = file.slice(0, -report[0].length);
      progress.affected -= 1;
      progress.skipped = Number(report[1]);
    }
    progress.state = progress.state === 'running' && !progress.reason ? 'done' : 'stopped';
    if (progress.state === 'done') download(`${name}.jsonl`, file);
  }

  #begin(total: number | undefined): Progress {
    this.progress = { affected: 0, scanned: 0, skipped: 0, unacknowledged: 0, total, state: 'running' };
    if (this.#isClosed) this.stop();
    return this.progress;
  }

  async #request(action: keyof typeof PATHS, fields: Schema['TransferRequest']): Promise<Schema['TransferResult']> {
    const { vhost, name, conditions, id } = this.#selection;
    return api.post(PATHS[action], { vhost, name }, { ...fields, filter: filterOf(conditions), ids: id ? [id] : null });
  }
}
