// What the pages of collections and ingest rules share.

import { api, type Schema } from '../../api';
import { bytes, duration, plural } from '../../lib/format';
import { pageOf } from '../admin/request.svelte';

export type Rule = Schema['IngestRule'];

/** The limits of a rule that delete documents. */
export const RETENTION = ['max_age_seconds', 'max_documents', 'max_bytes'] as const;

/** The list parameters that select one collection. */
export function only(vhost: string, name: string) {
  return { vhost, name: `^${name.replace(/[^\w-]/g, '[.]')}$`, use_regex: true, page: 1 };
}

/** A collection with its numbers of this moment, if it exists and the user may read it. */
export async function current(vhost: string, name: string): Promise<Schema['Collection'] | undefined> {
  return pageOf(await api.get('/api/collections/{vhost}', only(vhost, name)))?.items.find((one) => one.name === name);
}

export function retentionOf({
  max_age_seconds,
  max_documents,
  max_bytes,
}: Pick<Rule, (typeof RETENTION)[number]>): string {
  const limits = [
    max_age_seconds && duration(max_age_seconds * 1000),
    max_documents && plural(max_documents, 'document'),
    max_bytes && bytes(max_bytes),
  ];
  return limits.filter(Boolean).join(', ');
}
