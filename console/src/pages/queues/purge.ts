// Purges the messages that a question has counted, and none that arrive or are requeued later.

import { address, ApiError, session, type Schema } from '../../api';
import { jsonOf } from '../../api/http';
import { plural } from '../../lib/format';

export interface Purge {
  messages: number;
  /** Unlike `api.post`, it does not refresh the page. */
  run: () => Promise<void>;
}

/** Counts the ready messages of a queue. It changes nothing. */
export async function preparePurge(vhost: string, name: string): Promise<Purge> {
  const path = address('/api/queues/{vhost}/{name}/delete-messages', { vhost, name });
  const request = async (fields: Schema['TransferRequest']): Promise<Schema['TransferResult']> =>
    jsonOf(await session.send(path, { method: 'POST', body: JSON.stringify(fields) }));
  const start = await request({ count: 0, dry_run: true });

  async function run(): Promise<void> {
    let after = start.next;
    let deleted = 0;
    let skipped = 0;
    while (after && deleted < start.remaining) {
      const result = await request({ after, count: start.remaining - deleted });
      if (result.stopped === 'source_deleted') throw new ApiError(404, 'not_found', 'The queue no longer exists.');
      if (result.reason) throw new Error(result.reason);
      after = result.next;
      deleted += result.affected;
      skipped += result.skipped;
    }
    if (skipped) {
      throw new Error(
        `Deleted ${plural(deleted, 'message')}, and skipped ${plural(skipped, 'message')} that had changed.`,
      );
    }
  }

  return { messages: start.remaining, run };
}
