// What the pages of message traces share.

import type { Schema } from '../../api';

export type Message = Schema['TracedMessage'];
export type Step = Schema['TracedStep'];

const TONES: Record<string, string[]> = {
  ok: ['confirmed', 'acknowledged', 'forwarded', 'stored'],
  warn: ['confirming', 'delayed', 'requeued', 'redelivered', 'returned', 'rejected', 'deduplicated', 'rolled_back'],
  dead: ['dead_lettered'],
  lost: ['unroutable', 'nacked', 'refused', 'expired', 'purged', 'dropped'],
};

/** The colour class of a step. */
export function toneOf({ kind }: Step): string {
  return Object.keys(TONES).find((tone) => TONES[tone]?.includes(kind)) ?? 'in';
}

export function labelOf({ kind }: Step): string {
  return kind === 'dead_lettered' ? 'dead-lettered' : kind.replace('_', ' ');
}

/** The best name that a message has. */
export function titleOf(message: Message): string {
  return message.message_id ?? message.correlation_id ?? message.trace_id ?? `Message ${message.id}`;
}

/** The last step that is not the publisher's confirm. */
export function outcomeOf({ steps }: Message): Step | undefined {
  return steps.findLast(({ kind }) => kind !== 'confirmed' && kind !== 'confirming');
}
