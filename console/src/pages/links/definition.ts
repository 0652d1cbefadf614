// Turns a link's definition into the texts of a form, and back.

export type Definition = Record<string, unknown>;

/** The keys that have a field of their own. */
export const FIELDS = {
  shovel: ['src-uri', 'src-queue', 'dest-uri', 'dest-queue'],
  upstream: ['uri'],
  upstream_set: [],
} satisfies Record<string, string[]>;

/** The keys that have a field if a shovel's destination is an HTTP address. */
export interface HttpKeys {
  'dest-concurrency'?: number | null;
  'dest-timeout'?: number | null;
  'dest-signature-secret'?: string;
  'dest-headers'?: Record<string, unknown>;
}

/** A key whose value is not one text, such as a list of URIs, stays among the other keys. */
export function split(definition: Definition, keys: string[]): { fields: Record<string, string>; others: string } {
  const own = keys.filter((key) => typeof definition[key] === 'string');
  const others = Object.entries(definition).filter(([key]) => !own.includes(key));
  const rest = Array.isArray(definition) ? definition : Object.fromEntries(others);
  return {
    fields: Object.fromEntries(own.map((key) => [key, String(definition[key])])),
    others: others.length ? JSON.stringify(rest, null, 2) : '',
  };
}

export function joined(fields: Record<string, string>, others: string): Definition {
  let rest: unknown;
  try {
    rest = JSON.parse(others.trim() || '{}');
  } catch {
    // The error below names the form.
  }
  const filled = Object.entries(fields).filter(([, text]) => text);
  if (Array.isArray(rest) && !filled.length) return rest as unknown as Definition;
  if (typeof rest !== 'object' || rest === null || Array.isArray(rest))
    throw new Error('The text is not valid JSON of the right form. Write keys like {"rate-limit": 100}');
  return { ...rest, ...Object.fromEntries(filled) };
}

/** Only what differs is sent, so the server keeps every other key as it is. Null removes a key. */
export function changes(before: Definition, after: Definition): Definition {
  if (Array.isArray(after)) return after;
  const keys = Object.keys({ ...before, ...after });
  const changed = keys.filter((key) => JSON.stringify(before[key]) !== JSON.stringify(after[key]));
  return Object.fromEntries(changed.map((key) => [key, after[key] ?? null]));
}
