// What the pages of connections, channels and consumers share.

import { session, type Schema } from '../../api';
import { duration, plural } from '../../lib/format';

type Consumer = Schema['Consumer'];

/** Without the monitoring tag, a user sees only its own connections and channels. */
export function seesClientsOf(user: string | null | undefined): boolean {
  return session.has('monitoring') || user === session.user?.name;
}

/** The client's half of a connection's name, which also has the server's address. */
export function peerOf(name: string): string {
  return name.split(' ')[0] ?? name;
}

/** The colour and the meaning of a connection's states other than `running`. */
export const CONNECTION_STATES: Record<string, { tone: string; meaning: string }> = {
  blocked: {
    tone: 'lost',
    meaning: 'An alarm, a large backlog or a quota blocks this publisher. The findings name the cause.',
  },
  blocking: { tone: 'warn', meaning: 'An alarm is active. This connection will be blocked if it publishes.' },
  flow: { tone: 'warn', meaning: 'This connection is throttled, because the disk or its queues do not keep up.' },
};

export const CONSUMER_TONES: Record<Consumer['state'], string> = {
  stuck: 'lost',
  rejecting: 'warn',
  idle: 'muted',
  standby: 'muted',
  active: 'ok',
};

/** Why a consumer is in its state, unless it is active. */
export function reasonOf({ state, ack_required, messages_unacknowledged, seconds_since_ack }: Consumer): string {
  if (state === 'idle') return 'No recent deliveries';
  if (state === 'standby') return 'Another consumer is active';
  if (state === 'rejecting') return 'Rejects every message';
  if (state === 'active') return '';
  if (!ack_required) return 'Does not read its socket';
  const since =
    typeof seconds_since_ack === 'number' ? `no ack for ${duration(seconds_since_ack * 1000)}` : 'never acked';
  return `Holds ${plural(messages_unacknowledged, 'message')}, ${since}`;
}

export function modeOf({ confirm, transactional }: Schema['Channel']): string {
  return confirm ? 'Confirm' : transactional ? 'Transactional' : '';
}
