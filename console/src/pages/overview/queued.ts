// The overview's totals without the messages that streams retain, which wait for nobody.

import type { Schema } from '../../api';

type Rate = Schema['Rate'] | null | undefined;

function minus(whole: Rate, part: Rate): Rate {
  if (!whole || !part) return whole;
  const parts = new Map(part.samples?.map(({ timestamp, sample }) => [timestamp, sample]));
  return {
    // Rounding removes the error of adding up the rates of several nodes.
    rate: Math.round((whole.rate - part.rate) * 1000) / 1000,
    samples: whole.samples?.map((one) => ({ ...one, sample: one.sample - (parts.get(one.timestamp) ?? 0) })),
  };
}

export function withoutStreams(totals: Schema['QueueTotals']): Schema['QueueTotals'] {
  const [retained, details] = [totals.messages_in_streams ?? 0, totals.messages_in_streams_details];
  return {
    ...totals,
    messages: (totals.messages ?? 0) - retained,
    messages_details: minus(totals.messages_details, details),
    messages_ready: (totals.messages_ready ?? 0) - retained,
    messages_ready_details: minus(totals.messages_ready_details, details),
  };
}
