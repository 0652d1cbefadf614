// Arguments, headers and policy definitions while they are edited.

export type ValueType = 'String' | 'Number' | 'Boolean' | 'JSON';

export interface Entry {
  name: string;
  text: string;
  type: ValueType;
}

/** A name that the editor offers as a button. */
export interface Suggestion {
  title: string;
  name: string;
  type: ValueType;
  /** The unit or the valid values. */
  hint?: string;
}

export function entriesOf(table: Record<string, unknown> = {}): Entry[] {
  return Object.entries(table).map(([name, value]) => {
    if (typeof value === 'string') return { name, text: value, type: 'String' };
    const type = typeof value === 'number' ? 'Number' : typeof value === 'boolean' ? 'Boolean' : 'JSON';
    return { name, text: JSON.stringify(value), type };
  });
}

/** Throws an error that names the entry whose value does not fit its type. */
export function tableOf(entries: Entry[]): Record<string, unknown> {
  const named = entries.filter(({ name, text }) => name || text);
  const repeated = named.find(({ name }, at) => named.findIndex((other) => other.name === name) < at);
  if (repeated) throw new Error(`${repeated.name} is given twice. Remove one.`);
  return Object.fromEntries(named.map((entry) => [entry.name, valueOf(entry)]));
}

function valueOf({ name, text, type }: Entry): unknown {
  if (!name) throw new Error(`The value ${text} needs a name.`);
  if (type === 'String') return text;
  let value: unknown;
  try {
    value = JSON.parse(text);
  } catch {
    value = undefined;
  }
  if (typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER) {
    throw new Error(`${name} is too large for a browser to send exactly. Use menzil ctl instead.`);
  }
  if (value !== undefined && (type === 'JSON' || typeof value === type.toLowerCase())) return value;
  throw new Error(`${name} must be ${{ Number: 'a number', Boolean: 'true or false', JSON: 'valid JSON' }[type]}.`);
}
