// Turns the JSON of a result into table rows. Values stay text, so large numbers keep their digits, and no key of a
// document becomes the name of a property.

import { visible } from '../../lib/format';

export interface Row {
  /** The whole row, as a JSON object. */
  json: string;
  /** The JSON of each field, by dotted path. */
  fields: Map<string, string>;
}

/** The fields that the broker adds to each document. */
export const BROKER_FIELDS = ['_id', '_received_at', '_topic', '_exchange', '_routing_key'];

/** The fields that are taken from one document, and the depth to which nested objects are split. */
const FIELDS_MAX = 200;
const DEPTH_MAX = 3;

const CELL_CHARACTERS_MAX = 100;

/** The elements of a JSON array, or the keys and values of an object. Of text that was cut off, the complete ones. */
export function partsOf(json: string): string[] {
  const parts: string[] = [];
  for (let at = 0, start = 0, depth = 0; at < json.length; at++) {
    const character = json.charAt(at);
    if (character === '"') {
      for (at++; at < json.length && json[at] !== '"'; at++) if (json[at] === '\\') at++;
    } else if ('[{'.includes(character)) {
      if (++depth === 1) start = at + 1;
    } else if (']}'.includes(character) ? --depth === 0 : depth === 1 && ',:'.includes(character)) {
      parts.push(json.slice(start, at).trim());
      start = at + 1;
    }
  }
  return parts.filter((part) => part !== '');
}

/** The keys of a JSON object, each with the JSON of its value. */
export function membersOf(json: string): [string, string][] {
  const parts = partsOf(json);
  return parts.flatMap((key, at) => (at % 2 ? [] : [[JSON.parse(key), parts[at + 1] ?? 'null']]));
}

/** A key that a dotted path cannot name is put in quotes. */
export function rowOf(json: string): Row {
  return rowWithin(json, FIELDS_MAX);
}

export function rowWithin(json: string, fieldsMax: number): Row {
  const fields = new Map<string, string>();
  const add = (object: string, path: string[]): void => {
    for (const [key, value] of membersOf(object)) {
      if (fields.size >= fieldsMax && (path.length || ![...BROKER_FIELDS, '_time'].includes(key))) continue;
      const own = [...path, /^$|^\$|[."]/.test(key) ? JSON.stringify(key) : key];
      if (/^\{\s*"/.test(value) && own.length < DEPTH_MAX) add(value, own);
      else fields.set(own.join('.'), value);
    }
  };
  add(json, []);
  return { json, fields };
}

/** A document's `_time`, if it is in milliseconds. Without a rule's `time_field`, a payload can have any `_time`. */
export function deviceTimeOf({ fields }: Row): number | undefined {
  const json = fields.get('_time') ?? '';
  return /^\d{12,13}$/.test(json) ? Number(json) : undefined;
}

/** The rows of a response of `/api/sql`. Columns with the same name are numbered. */
export function sqlRowsOf(json: string): Row[] {
  const members = new Map(membersOf(json));
  const names = (JSON.parse(members.get('columns') ?? '[]') as string[]).map((name, at, all) =>
    name !== '' && all.indexOf(name) === at ? name : `${name} (${at + 1})`,
  );
  return partsOf(members.get('rows') ?? '[]').map((row) => {
    const fields = new Map(partsOf(row).map((value, at) => [names[at] ?? '', value]));
    return { json: `{${[...fields].map(([name, value]) => `${JSON.stringify(name)}:${value}`).join()}}`, fields };
  });
}

/** The paths in these rows, the most frequent first. */
export function pathsOf(rows: Row[], accepts: (path: string, json: string) => boolean = () => true): string[] {
  const counts = new Map<string, number>();
  for (const { fields } of rows) {
    for (const [path, json] of fields) if (accepts(path, json)) counts.set(path, (counts.get(path) ?? 0) + 1);
  }
  return [...counts].sort(([, one], [, other]) => other - one).map(([path]) => path);
}

export function shortened(text: string, length: number): string {
  return visible(text.length > length ? `${text.slice(0, length)}…` : text);
}

/** Shortens a dotted path at the front, because paths usually differ at the end. */
export function shortenedPath(path: string, length: number): string {
  return visible(path.length > length ? `…${path.slice(-length)}` : path);
}

/** A string has quotes only if it would look like another type, because filters tell `"5"` from `5`. */
export function cellOf(json: string): string {
  const isPlain = json.startsWith('"') && !/^"(|true|false|null|-?\d+(\.\d+)?([eE][+-]?\d+)?|\s+)"$|^"[[{]/.test(json);
  return shortened(isPlain ? JSON.parse(json) : json, CELL_CHARACTERS_MAX);
}
