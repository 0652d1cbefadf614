// How the parameters that define links are shown.

import type { Schema } from '../../api';

export const MIGRATION_LOSS =
  'The delivery limit of its source can discard the messages in transit. Let menzil migrate delete it instead.';
export const UPSTREAM_LOSS =
  'Its links stop. The queues that its exchange links have on the upstream are deleted with their messages, unless resource-cleanup-mode is never.';

/** What is lost with a parameter that defines links. */
export function lossOf({ component, value }: Schema['Parameter']): string {
  if (component.startsWith('federation-upstream')) return UPSTREAM_LOSS;
  if (component === 'shovel' && (value as Record<string, unknown> | null)?.['src-disconnects-max'])
    return MIGRATION_LOSS;
  const ownsQueue = component === 'shovel' && 'src-exchange' in Object(value);
  return ownsQueue ? 'Its queue at the source is deleted too, with its messages.' : '';
}

/** Masks a URI's password, even if the scheme is missing. The login ends at the last `@`, as for the server. */
export function masked(text: string): string {
  return text.replace(/(:\/\/[^:]*:|^[\w.-]+:(?!\/\/)).*@/s, '$1***@').replace(/([?&]password=)[^&]*/g, '$1***');
}
