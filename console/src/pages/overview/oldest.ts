import type { Schema } from '../../api';
import { age } from '../../lib/age';
import { visibleName } from '../../lib/format';
import { to } from '../../lib/route.svelte';

/** The age from which the doctor reports a message. */
const OLD_SECONDS = 3600;
const NAME_LENGTH_MAX = 16;

/** The key figure for the oldest message. `isPartial` says that some virtual hosts could not be examined. */
export function oldestFigure(oldest: Schema['Overview']['oldest_message'], isPartial: boolean) {
  const label = 'Oldest message';
  if (!oldest) return { label, value: isPartial ? 'Unknown' : 'None' };
  const name = [...visibleName(oldest.queue)];
  return {
    label,
    value: age(oldest.seconds, oldest.is_lower_bound || isPartial),
    note: name.slice(0, NAME_LENGTH_MAX).join('') + (name.length > NAME_LENGTH_MAX ? '…' : ''),
    tone: oldest.seconds >= OLD_SECONDS && 'warn',
    href: to.queue(oldest.vhost, oldest.queue),
  };
}
