// Numbers, sizes, times and users' text, as the console shows them.

type Maybe = number | null | undefined;

const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat('en-US', { maximumSignificantDigits: 3 });
const precise = new Intl.NumberFormat('en-US', { maximumSignificantDigits: 6 });

export function count(value: Maybe): string {
  return whole.format(value ?? 0);
}

/** `plural(2, 'queue')` is "2 queues". */
export function plural(value: Maybe, one: string, many = `${one}s`): string {
  return `${count(value)} ${value === 1 ? one : many}`;
}

export function decimal(value: Maybe): string {
  return (Math.abs(value ?? 0) < 100 ? short : whole).format(value ?? 0);
}

/** A value of a document, with six significant digits. */
export function measured(value: number): string {
  return Math.abs(value) < 1e15 ? precise.format(value) : value.toExponential(5);
}

export function rate(value: Maybe): string {
  return `${decimal(value)}/s`;
}

/** The rate of one of an object's counters. The server has none while `history_bytes_max` is 0. */
export function rateOf<S extends object>(stats: S | null | undefined, counter: keyof S & string): string {
  const fields = (stats ?? {}) as Record<string, unknown>;
  const details = fields[`${counter}_details`] as { rate: number } | undefined;
  return fields[counter] && !details ? 'Unknown' : rate(details?.rate);
}

export function growth(value: Maybe): string {
  return `${(value ?? 0) > 0 ? '+' : ''}${rate(value)}`.replace('-', '−');
}

export function bytes(value: Maybe): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value ?? 0)) / 10));
  return `${decimal((value ?? 0) / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

export function duration(ms: Maybe): string {
  const seconds = Math.max(0, ms ?? 0) / 1000;
  if (seconds > 0 && seconds < 1) return `${count(ms)} ms`;
  if (seconds < 120) return `${count(seconds)} s`;
  if (seconds < 7200) return `${count(seconds / 60)} min`;
  return seconds < 172_800 ? `${count(seconds / 3600)} h` : `${count(seconds / 86_400)} d`;
}

/** Milliseconds since 1970 as local time, such as 2026-01-31 14:05:09. */
export function time(ms: number): string {
  return new Date(ms).toLocaleString('sv-SE');
}

const CONTROL = /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\u2060\ufeff]/gu;

/** Replaces control and direction characters by visible symbols. A body keeps its line breaks and tabs. */
export function visible(text: string, isBody = false): string {
  return text.replace(CONTROL, (character) => {
    const code = character.charCodeAt(0);
    if (isBody && '\n\r\t'.includes(character)) return character;
    if (code < 32) return String.fromCharCode(0x2400 + code);
    return `‹U+${code.toString(16).toUpperCase().padStart(4, '0')}›`;
  });
}

/** As `visible`, and also shows white space at the ends, by which two names can differ. */
export function visibleName(text: string): string {
  const name = visible(text);
  const middle = name.trim();
  const start = name.length - name.trimStart().length;
  return '␣'.repeat(start) + middle + '␣'.repeat(name.length - start - middle.length);
}

export function exchangeName(name: string): string {
  return name === '' || name === 'amq.default' ? '(AMQP default)' : name;
}

/** An argument, header or other JSON value. */
export function value(given: unknown): string {
  return typeof given === 'string' ? given : (JSON.stringify(given) ?? '');
}
