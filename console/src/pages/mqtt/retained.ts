// Checks topic filters, and deletes retained messages after asking.

import { api } from '../../api';
import { confirm, nameToType, toast } from '../../lib/feedback.svelte';
import { plural } from '../../lib/format';

export function isFilter(text: string): boolean {
  return /^((\+|[^+#/]*)\/)*(\+|#|[^+#/]*)$/.test(text);
}

/** A topic name is also the filter that matches only itself. */
export async function deleteRetained(vhost: string, filter: string): Promise<void> {
  const matches = () => api.get('/api/mqtt/retained/{vhost}/count', { vhost, filter });
  const { count, more } = await matches();
  const messages = `${more ? 'more than ' : ''}${plural(count, 'retained message')}`;
  confirm({
    title: `Delete ${filter}?`,
    text: `This destroys ${messages} in virtual host ${vhost}. Subscribers are not told. It cannot be undone.`,
    action: `Delete ${more ? 'all' : plural(count, 'message')}`,
    mustType: nameToType(filter, count),
    counted: { noun: 'retained message', shown: count, current: async () => (await matches()).count },
    run: async (bound) => {
      const { deleted } = await api.delete('/api/mqtt/retained/{vhost}', { vhost, filter, ...(more ? {} : bound) });
      toast(`Deleted ${plural(deleted, 'retained message')}.`);
    },
  });
}
