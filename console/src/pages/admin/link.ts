// How the parameters that define links are shown.

import type { Schema } from '../../api';
import { AUTO_DELETE_EXCHANGE_LOSS, LINK_SOURCE_LOSS } from '../../lib/losses';

const MIGRATION_LOSS =
  'The delivery limit of its source can discard the messages in transit. Let menzil migrate delete it instead.';
const UPSTREAM_LOSS =
  'Its links stop. The queues that its exchange links have on the upstream are deleted with their messages, unless resource-cleanup-mode is never.';

/** What is lost with a parameter that defines links. It has no counts, because the source keeps receiving messages. */
export function lossOf({ component, value }: Pick<Schema['Parameter'], 'component' | 'value'>): string {
  if (component.startsWith('federation-upstream')) return `${UPSTREAM_LOSS} ${LINK_SOURCE_LOSS}`;
  if (component !== 'shovel') return '';
  const definition = value as Record<string, unknown> | null | undefined;
  if (definition?.['src-disconnects-max']) return MIGRATION_LOSS;
  if (typeof definition?.['src-exchange'] === 'string')
    return `Its queue at the source is deleted too, with all messages that it holds by then. ${AUTO_DELETE_EXCHANGE_LOSS}`;
  return `${LINK_SOURCE_LOSS} Otherwise, the messages that it has not moved stay at the source.`;
}

/** A replacer for `JSON.stringify` that masks passwords, and the path, headers and secret of an HTTP destination. */
export function withoutSecrets(key: string, value: unknown): unknown {
  if (key === 'dest-headers' || key === 'dest-signature-secret') return '***';
  if (key === 'dest-uri' && Array.isArray(value)) return value.map((uri) => withoutSecrets(key, uri));
  if (typeof value !== 'string') return value;
  if (key !== 'dest-uri' || !/^\s*https?:/i.test(value)) return masked(value);
  return URL.canParse(value) ? `${new URL(value).origin}/***` : '***';
}

/** Masks a URI's password, even if the scheme is missing. The login ends at the last `@`, as for the server. */
export function masked(text: string): string {
  return text.replace(/(:\/\/[^:]*:|^[\w.-]+:(?!\/\/)).*@/s, '$1***@').replace(/([?&]password=)[^&]*/g, '$1***');
}
