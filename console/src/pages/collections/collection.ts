// What the pages of collections and ingest rules share.

import { api, type Schema } from '../../api';
import { bytes, duration, plural } from '../../lib/format';
import { pageOf } from '../admin/request.svelte';

export type Rule = Schema['IngestRule'];

/** The limits of a rule that delete documents. */
export const RETENTION = ['max_age_seconds', 'max_documents', 'max_bytes'] as const;

/** The limits of a rule that delete rollups, each with its period. */
export const ROLLUP_RETENTION = [
  ['quarter_hour_max_age_seconds', 'quarter hours'],
  ['hour_max_age_seconds', 'hours'],
  ['day_max_age_seconds', 'days'],
] as const;

/** The counters of readings that were stored with a problem, each with its title. */
export const PROBLEMS = [
  ['not_json', 'Not JSON'],
  ['bad_times', 'Bad times'],
  ['series_skipped', 'Not in series'],
] as const;

/** The list parameters that select one collection. */
export function only(vhost: string, name: string) {
  return { vhost, name: `^${name.replace(/[^\w-]/g, '[.]')}$`, use_regex: true, page: 1 };
}

/** A collection with its numbers of this moment, if it exists and the user may read it. */
export async function current(vhost: string, name: string): Promise<Schema['Collection'] | undefined> {
  return pageOf(await api.get('/api/collections/{vhost}', only(vhost, name)))?.items.find((one) => one.name === name);
}

/** Such as "quarter hours for 30 d, hours for 365 d". */
export function rollupRetentionOf(rule: Pick<Rule, (typeof ROLLUP_RETENTION)[number][0]>): string {
  const limits = ROLLUP_RETENTION.map(
    ([limit, periods]) => rule[limit] && `${periods} for ${duration(rule[limit] * 1000)}`,
  );
  return limits.filter(Boolean).join(', ');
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
