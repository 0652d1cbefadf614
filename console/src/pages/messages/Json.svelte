<!-- @component The content of a `pre`: a JSON object or array, indented and coloured, or any other text as it is. -->
<script lang="ts">
  import { visible } from '../../lib/format';
  import { indented } from './payload';

  interface Props {
    text: string;
    /** Whether the text is only the start of a body. */
    isCut?: boolean;
  }

  let { text, isCut = false }: Props = $props();

  /** Each takes an element. The text after them has no colours. */
  const TOKENS_MAX = 4000;
  const TOKEN = /("(?:[^"\\]|\\.)*"?)|(-?\d[\d.eE+-]*)|true|false|null/g;

  const { tokens, rest } = $derived.by(() => {
    const json = indented(text, isCut);
    const tokens: { before: string; text: string; kind: string }[] = [];
    let end = 0;
    for (const match of json?.matchAll(TOKEN) ?? []) {
      if (tokens.length === TOKENS_MAX) break;
      const [token, string, number] = match;
      const kind = string
        ? json?.[match.index + token.length] === ':'
          ? 'key'
          : 'string'
        : number
          ? 'number'
          : 'word';
      tokens.push({ before: match.input.slice(end, match.index), text: token, kind });
      end = match.index + token.length;
    }
    return { tokens, rest: (json ?? text).slice(end) };
  });
</script>

<!-- prettier-ignore -->
<bdi dir="ltr">{#each tokens as token, at (at)}{visible(token.before, true)}<span class={token.kind}>{visible(token.text)}</span>{/each}{visible(rest, true)}</bdi>

<style>
  /* A string in Hebrew or Arabic must not reorder its neighbours. */
  span {
    unicode-bidi: isolate;
  }

  .key {
    color: var(--in);
  }

  .string {
    color: var(--ok);
  }

  .number {
    color: var(--out);
  }

  .word {
    color: var(--dead);
  }
</style>
