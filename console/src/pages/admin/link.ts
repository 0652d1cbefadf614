// How links and their URIs are shown.

import type { Schema } from '../../api';
import { exchangeName } from '../../lib/format';

export type Link = Schema['Shovel'] | Schema['FederationLink'] | Schema['MqttBridge'];

export const TONES = { running: 'ok', starting: 'muted', paused: 'warn', blocked: 'warn', failed: 'lost' };

export const UPSTREAM_LOSS =
  'Its links stop. The queues that its exchange links have on the upstream are deleted with their messages, unless resource-cleanup-mode is never.';

/** What is lost with a parameter that defines links. */
export function lossOf({ component, value }: Schema['Parameter']): string {
  if (component.startsWith('federation-upstream')) return UPSTREAM_LOSS;
  const ownsQueue = component === 'shovel' && 'src-exchange' in Object(value);
  return ownsQueue ? 'Its queue at the source is deleted too, with its messages.' : '';
}

export function stateOf(link: Link): keyof typeof TONES {
  if (link.paused) return 'paused';
  const state = 'state' in link ? link.state : link.status;
  if (state === 'running') return link.blocked ? 'blocked' : state;
  return state === 'starting' ? state : 'failed';
}

/** Why the link moves no messages now. `last_error` would remain after a recovery. */
export function problemOf(link: Link): string {
  return link.paused ? '' : (('reason' in link ? link.reason : link.error) ?? link.blocked ?? '');
}

/** The queue, address or exchange at one end of a shovel, and its URI. */
export function endOf(shovel: Schema['Shovel'], side: 'src' | 'dest'): string[] {
  const [exchange, key] = [shovel[`${side}_exchange`], shovel[`${side}_exchange_key`]];
  const routed = [exchange === undefined ? 'original exchange' : `exchange ${exchangeName(exchange)}`];
  if (key) routed.push(`key ${key}`);
  return [shovel[`${side}_queue`] ?? shovel[`${side}_address`] ?? routed.join(', '), shovel[`${side}_uri`]];
}

/** Masks a URI's password, even if the scheme is missing. The login ends at the last `@`, as for the server. */
export function masked(text: string): string {
  return text.replace(/(:\/\/[^:]*:|^[\w.-]+:(?!\/\/)).*@/s, '$1***@').replace(/([?&]password=)[^&]*/g, '$1***');
}

export function urisOf({ value }: Schema['Parameter']): string {
  const uris = [(value as { uri?: unknown } | null)?.uri ?? []].flat();
  return uris.map((uri) => masked(String(uri))).join(', ');
}

export function membersOf({ value }: Schema['Parameter']): string {
  return [value]
    .flat()
    .map((member) => String((member as { upstream?: unknown } | null)?.upstream ?? ''))
    .join(', ');
}
