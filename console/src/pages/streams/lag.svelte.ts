// The largest lag in a stream.

import { live, type Live, type Schema } from '../../api';
import { count } from '../../lib/format';

/** Watches the readers and stored offsets of a stream, unless `of` returns undefined. */
export function streamLag(of: () => { vhost: string; name: string } | undefined): {
  readonly status: Live<Schema['StreamStatus']>;
  readonly largest: string;
} {
  const status = live('/api/queues/{vhost}/{name}/stream', of);
  const offsets = live('/api/stream/offsets/{vhost}', () => {
    const stream = of();
    return (
      stream && { vhost: stream.vhost, stream: stream.name, sort: 'lag', sort_reverse: true, page: 1, page_size: 1 }
    );
  });
  return {
    status,
    get largest() {
      if (!status.data || status.error || !offsets.data || offsets.error) return 'Unknown';
      // A consumer that has stopped is no reader, but it has stored its offset.
      const all = [...status.data.readers, ...('items' in offsets.data ? offsets.data.items : [])];
      const retained = status.data.next_offset - status.data.first_offset;
      const largest = all.reduce((most, { lag }) => Math.max(most, lag), 0);
      return all.length ? count(Math.min(largest, retained)) : 'No consumer';
    },
  };
}
