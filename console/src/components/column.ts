import type { Snippet } from 'svelte';

export interface Column<Row> {
  /** Empty for a column of buttons. */
  title: string;
  /** What is shown and exported. */
  value?: (row: Row) => string | number | null | undefined;
  /** `name` is monospaced; a function from `lib/format` makes it a number, aligned right. */
  as?: 'name' | ((value: number, row: Row) => string);
  /** Whether the value cannot be determined now. An empty cell would read as zero. */
  isUnknown?: (row: Row) => boolean;
  href?: (row: Row) => string | undefined;
  /** A colour class, such as `warn`. */
  tone?: (row: Row) => string | false | undefined;
  /** Replaces the usual content. */
  cell?: Snippet<[Row]>;
  /** The API field that the server sorts by. */
  sort?: string;
  hidden?: boolean;
}
