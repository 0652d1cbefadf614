// Decodes message bodies and formats them as text.

import type { Schema } from '../../api';
import { visible } from '../../lib/format';

/** The part of a body that is displayed. */
export const SHOWN_BYTES_MAX = 65_536;

/** Deeper JSON is not indented further. */
const INDENT_MAX = 24;

export type Message = Schema['QueueMessage'];

/** The bytes of a message that was requested with `encoding: 'base64'`. */
export function bytesOf({ payload }: Message, limit = Infinity): Uint8Array<ArrayBuffer> {
  const binary = atob(payload.slice(0, Math.ceil(limit / 3) * 4)).slice(0, limit);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < binary.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

/** Undefined if the bytes are not UTF-8. Those that were cut off may end within a character. */
export function textOf(bytes: Uint8Array, isCut: boolean): string | undefined {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut });
  } catch {
    return undefined;
  }
}

/**
 * Undefined unless the text is a JSON object or array, or was cut off and starts like one. Only white space changes, so
 * large numbers keep their digits.
 */
export function indented(text: string, isCut = false): string | undefined {
  try {
    if (!/^\s*[[{]/.test(text)) return undefined;
    if (!isCut || !/^[\s[]*(\{\s*"|\[\s*("|-?[\d.]+\s*,))/.test(text.slice(0, 200))) JSON.parse(text);
  } catch {
    return undefined;
  }
  let depth = 0;
  const line = (change: number): string => `\n${'  '.repeat(Math.max(0, Math.min((depth += change), INDENT_MAX)))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"?|[[{]\s*[\]}]|[[\]{},:]|\s+/g, (token) => {
    if (token === '{' || token === '[') return token + line(1);
    if (token === '}' || token === ']') return line(-1) + token;
    if (token === ',') return token + line(0);
    if (token === ':') return ': ';
    return token.startsWith('"') ? token : token.replace(/\s/g, '');
  });
}

export function hex(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(' ');
}

/** Lines of an offset, bytes in hexadecimal, and the same in ASCII. */
export function hexDump(bytes: Uint8Array, width: number): string {
  const lines = [];
  for (let at = 0; at < bytes.length; at += width) {
    const row = bytes.subarray(at, at + width);
    const ascii = String.fromCharCode(...row).replace(/[^ -~]/g, '.');
    lines.push(`${at.toString(16).padStart(4, '0')}  ${hex(row).padEnd(width * 3)} ${ascii}`);
  }
  return lines.join('\n');
}

/** A message's headers, and its other properties. */
export function fieldsOf({ properties }: Message): Record<'headers' | 'properties', Record<string, unknown>> {
  const { headers, ...others } = properties as Record<string, unknown>;
  return { headers: (headers ?? {}) as Record<string, unknown>, properties: others };
}

export interface Death {
  queue: string;
  reason: string;
  key: unknown;
  count: number | undefined;
  time: number | undefined;
}

/** The entries of the `x-death` header, the newest first. A client may have put anything there. */
export function deathsOf(message: Message): Death[] {
  const entries = fieldsOf(message).headers['x-death'];
  const number = (value: unknown) => (typeof value === 'number' ? value : undefined);
  return (Array.isArray(entries) ? entries : [])
    .filter((entry) => typeof entry?.queue === 'string' && typeof entry.reason === 'string')
    .map(({ queue, reason, count, time, 'routing-keys': keys }) => ({
      queue,
      reason,
      key: keys?.[0],
      count: number(count),
      time: number(time),
    }));
}

/** The start of the payload, on one line. */
export function preview(message: Message): string {
  const start = bytesOf(message, 120);
  const text = textOf(start, start.length < message.payload_bytes);
  return text === undefined ? hex(start.subarray(0, 24)) : visible(text.replace(/[ \n\r\t]+/g, ' '));
}
