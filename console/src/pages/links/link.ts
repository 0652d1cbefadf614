// How links are named and shown, and who may change them.

import { session, type Schema } from '../../api';
import { exchangeName } from '../../lib/format';

export type Link = Schema['LinkRow'];
export type Summary = Schema['LinkSummary'];
export type End = Schema['LinkEnd'];

export const KINDS = {
  shovel: 'shovel',
  federation: 'federation link',
  bridge: 'MQTT bridge',
  upstream: 'upstream',
  upstream_set: 'upstream set',
};

export const TONES = {
  running: 'ok',
  starting: 'muted',
  unused: 'muted',
  paused: 'warn',
  blocked: 'warn',
  failed: 'lost',
};

export function titleOf({ name, upstream }: Summary): string {
  return upstream ? `${name} from ${upstream}` : name;
}

/** What an end reads or writes, without its broker. */
export function objectOf({ queue, exchange, key, topics }: End): string {
  if (typeof exchange !== 'string') return queue ?? (key ? `key ${key}` : topics.join(', '));
  return `exchange ${exchangeName(exchange)}${key ? `, key ${key}` : ''}`;
}

/** The broker of an end; empty if it is the link's own virtual host. */
export function placeOf({ vhost, uri }: End, link: Summary): string {
  if (typeof vhost !== 'string') return uri;
  return vhost === link.vhost ? '' : `virtual host ${vhost}`;
}

/** The parameter that pauses a link. A federation link has none of its own. */
export function parameterOf({ kind, vhost, name }: Summary) {
  const components = {
    shovel: 'shovel',
    bridge: 'mqtt-bridge',
    upstream: 'federation-upstream',
    upstream_set: 'federation-upstream-set',
  };
  return kind === 'federation' ? undefined : { component: components[kind], vhost, name };
}

/** A monitoring user also sees virtual hosts in which it has no permissions, so `isKnownToHaveAccess` decides. */
export function mayChange(isKnownToHaveAccess: boolean): boolean {
  return (
    session.has('administrator') || (session.has('policymaker') && (!session.has('monitoring') || isKnownToHaveAccess))
  );
}
