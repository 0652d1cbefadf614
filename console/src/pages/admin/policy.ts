// The keys of policies, and the wording of their previews.

import { api, type Schema } from '../../api';
import type { Suggestion } from '../../components/arguments';
import { duration, plural } from '../../lib/format';

export const APPLY_TO: Record<string, string> = {
  queues: 'Queues',
  classic_queues: 'Classic queues',
  quorum_queues: 'Quorum queues',
  streams: 'Streams',
  exchanges: 'Exchanges',
  all: 'Exchanges and queues',
};

/** The keys that have an effect. `operator` marks those that an operator policy can have. */
// prettier-ignore
export const KEYS: (Suggestion & { operator?: true })[] = [
  { title: 'Message TTL', name: 'message-ttl', type: 'Number', operator: true, hint: 'Milliseconds that a message may wait' },
  { title: 'Auto expire', name: 'expires', type: 'Number', operator: true, hint: 'Milliseconds without use until the queue is deleted' },
  { title: 'Max length', name: 'max-length', type: 'Number', operator: true, hint: 'Ready messages' },
  { title: 'Max length bytes', name: 'max-length-bytes', type: 'Number', operator: true, hint: 'Bytes of ready message bodies. A stream counts more than the bodies' },
  { title: 'Max age', name: 'max-age', type: 'String', hint: 'How long a stream keeps messages, such as 12h or 7D' },
  { title: 'Overflow behaviour', name: 'overflow', type: 'String', operator: true, hint: 'drop-head, reject-publish or reject-publish-dlx' },
  { title: 'Dead letter exchange', name: 'dead-letter-exchange', type: 'String', hint: 'An exchange name' },
  { title: 'Dead letter routing key', name: 'dead-letter-routing-key', type: 'String', hint: 'Replaces the routing key of dead letters' },
  { title: 'Dead letter strategy', name: 'dead-letter-strategy', type: 'String', hint: 'at-most-once or at-least-once' },
  { title: 'Delivery limit', name: 'delivery-limit', type: 'Number', operator: true, hint: 'Redeliveries before a message is dead-lettered; -1 for no limit' },
  { title: 'Delivery rate', name: 'delivery-rate', type: 'String', operator: true, hint: 'For all consumers together, such as 50/s or 100/m' },
  { title: 'Max unacked', name: 'max-unacked', type: 'Number', operator: true, hint: 'Unacknowledged messages of all consumers together' },
  { title: 'Retry type', name: 'delayed-retry-type', type: 'String', operator: true, hint: 'Which requeued messages are delayed: all, failed, returned or disabled' },
  { title: 'Min retry delay', name: 'delayed-retry-min', type: 'Number', operator: true, hint: 'Milliseconds, multiplied by the number of failures' },
  { title: 'Max retry delay', name: 'delayed-retry-max', type: 'Number', operator: true, hint: 'Milliseconds' },
  { title: 'Consumer timeout', name: 'consumer-timeout', type: 'Number', hint: 'Milliseconds that a delivery may stay unacknowledged; 0 for no limit' },
  { title: 'Alert on length', name: 'alert-max-length', type: 'Number', operator: true, hint: 'Ready and unacknowledged messages above which an alert is raised' },
  { title: 'Alert on age', name: 'alert-max-age', type: 'String', operator: true, hint: 'The age of the oldest message above which an alert is raised, such as 5m' },
  { title: 'Alert on consumers', name: 'alert-min-consumers', type: 'Number', operator: true, hint: 'Fewer consumers than this raise an alert' },
  { title: 'Alert after', name: 'alert-after', type: 'String', operator: true, hint: 'How long a threshold must be crossed, such as 5m. One minute by default' },
  { title: 'Queue mode', name: 'queue-mode', type: 'String', hint: 'default or lazy. With this key, the policy does not match quorum queues' },
  { title: 'Alternate exchange', name: 'alternate-exchange', type: 'String', hint: 'The exchange that receives unroutable messages' },
  { title: 'Federation upstream', name: 'federation-upstream', type: 'String', hint: 'The name of the upstream to receive messages from' },
  { title: 'Empty matches any', name: 'empty-matches-any', type: 'Boolean', hint: 'true makes an empty value in a headers binding match any value' },
  { title: 'Max weight', name: 'max-weight', type: 'Number', hint: 'Caps the binding weights of a consistent hash exchange' },
  { title: 'Retain messages', name: 'retain-messages', type: 'Number', operator: true, hint: 'Messages that an exchange keeps for replay' },
  { title: 'Retain bytes', name: 'retain-bytes', type: 'Number', operator: true, hint: 'Bytes of bodies that an exchange keeps for replay' },
  { title: 'Retain age', name: 'retain-age', type: 'String', operator: true, hint: 'How long an exchange keeps messages, such as 12h or 7D' },
  { title: 'Layered', name: 'layered', type: 'Boolean', operator: true, hint: 'true inherits the other keys from the next matching policy' },
];

/** The `apply-to` value that fits these keys. */
export function targetOf(keys: string[]): string {
  const specific = keys.filter((key) => key && key !== 'layered');
  const forExchanges = specific.filter((key) =>
    /^(alternate-exchange|empty-matches-any|federation-|max-weight|retain-)/.test(key),
  );
  if (!forExchanges.length) return 'queues';
  return forExchanges.length === specific.length ? 'exchanges' : 'all';
}

export function pathOf(operator: boolean) {
  return operator ? '/api/operator-policies/{vhost}/{name}' : '/api/policies/{vhost}/{name}';
}

export async function policiesOf(vhost: string, operator: boolean, usage?: true): Promise<Schema['Policy'][]> {
  const all = await api.get(operator ? '/api/operator-policies/{vhost}' : '/api/policies/{vhost}', { vhost, usage });
  return Array.isArray(all) ? all : all.items;
}

/** A priority above those of the policies that take precedence over a draft. Undefined if none does. */
export async function priorityToWin(
  vhost: string,
  operator: boolean,
  name: string,
  { queues, exchanges }: Schema['PolicyPreview'],
): Promise<number | undefined> {
  const lost = queues.matching - queues.winning + exchanges.matching - exchanges.winning;
  if (!lost) return undefined;
  const winners = [...queues.items, ...exchanges.items].filter(({ wins }) => !wins).map((one) => one.new_policy);
  // The preview lists only the first objects. Any policy may win on the others.
  const rivals = (await policiesOf(vhost, operator).catch(() => [])).filter((other) =>
    winners.length < lost ? other.name !== name : winners.includes(other.name),
  );
  const priority = Math.max(...rivals.map((other) => other.priority)) + 1;
  return Number.isSafeInteger(priority) ? priority : undefined;
}

/** Such as "2 queues and 1 exchange", or empty if both are 0. */
export function objects(queues: number, exchanges: number): string {
  return [queues && plural(queues, 'queue'), exchanges && plural(exchanges, 'exchange')].filter(Boolean).join(' and ');
}

/** A sentence for each key that discards existing messages, in addition to `POLICY_LOSS`. */
export function losses(definition: Record<string, unknown>): string[] {
  const { expires } = definition;
  const has = (start: string): boolean => Object.keys(definition).some((key) => key.startsWith(start));
  return [
    (has('max-length') || definition.overflow === 'drop-head') &&
      'Queues and streams that exceed a length limit can discard their oldest messages at once.',
    has('max-age') && `Streams discard messages older than ${String(definition['max-age'])} at once.`,
    has('delivery-limit') &&
      definition['delivery-limit'] !== -1 &&
      'Messages that exceed the delivery limit are discarded or dead-lettered. Earlier deliveries count too.',
    has('retain-') && 'Exchanges delete the retained messages that exceed the new limits.',
    typeof expires === 'number' &&
      `After ${duration(expires)} without use, queues are deleted with all their messages.`,
  ].filter((sentence) => sentence !== false);
}
