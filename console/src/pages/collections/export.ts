// Saves the result of a query as a file.

import { csv, download } from '../../lib/download';
import { toast } from '../../lib/feedback.svelte';
import { count, plural } from '../../lib/format';
import { pathsOf, type Row } from './rows';

export interface Exported {
  rows: Row[];
  /** Whether the result has more rows. */
  isCut: boolean;
}

export const COLUMNS_MAX = 1000;

/** An integer with more digits than a spreadsheet keeps is text. */
function cellOf(json = 'null'): string | number {
  if (json.startsWith('"')) return JSON.parse(json);
  if (json === 'null') return '';
  return /^-?\d/.test(json) && !/^-?\d{16,}$/.test(json) ? Number(json) : json;
}

function table(rows: Row[]): unknown[][] {
  const paths = pathsOf(rows);
  if (paths.length > COLUMNS_MAX)
    throw new Error(`The result has more than ${count(COLUMNS_MAX)} different fields. Export it as JSON.`);
  return [paths, ...rows.map(({ fields }) => paths.map((path) => cellOf(fields.get(path))))];
}

export function save(name: string, format: 'csv' | 'json', { rows, isCut }: Exported): void {
  const content = format === 'csv' ? csv(table(rows)) : `[\n${rows.map(({ json }) => json).join(',\n')}\n]\n`;
  download(`${name}.${format}`, content);
  if (isCut)
    toast(`The file has only the first ${plural(rows.length, 'row')}. For all, use menzil documents.`, 'error');
}
