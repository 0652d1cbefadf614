// Converts queries from the syntax of MongoDB's shell to JSON. Numbers are not parsed, so they keep their digits.

const STRING = String.raw`"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'`;
const TOKEN = new RegExp(
  [
    `(${STRING})`,
    String.raw`(?:ISODate|new\s+Date)\(\s*(${STRING})\s*\)`,
    String.raw`/((?:[^/\\[\n]|\\.|\[(?:[^\]\\\n]|\\.)*\])+)/([a-z]*)`,
    String.raw`([\p{L}\p{N}_$.]+)(\s*:)?`,
    String.raw`,(?=\s*[}\]])`,
  ].join('|'),
  'gu',
);

function doubleQuoted(literal: string): string {
  const escaped = (part: string): string => (part === '"' ? '\\"' : part === "\\'" ? "'" : part);
  return `"${literal.slice(1, -1).replace(/\\.|"/g, escaped)}"`;
}

/**
 * Accepts keys without quotes, single quotes, trailing commas, `ISODate("…")`, `new Date("…")` and `/pattern/i`.
 * Other text is unchanged, so the result may be invalid.
 */
export function asJson(query: string): string {
  return query.replace(TOKEN, (_, ...[text, date, pattern, options, word, colon]: (string | undefined)[]) => {
    if (text) return doubleQuoted(text);
    if (date) return `{"$date":${doubleQuoted(date)}}`;
    if (pattern) return JSON.stringify({ $regex: pattern, $options: options || undefined });
    return colon ? `"${word}":` : (word ?? '');
  });
}
