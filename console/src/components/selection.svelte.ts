import { SvelteMap } from 'svelte/reactivity';

/** An action sends requests for each selected row. */
export const SELECTED_MAX = 1000;

/** The rows of a list that the user has selected, as they were at that moment. */
export class Selection<Row> {
  readonly #rows = new SvelteMap<string, Row>();
  readonly #key: (row: Row) => string;

  constructor(key: (row: Row) => string) {
    this.#key = key;
  }

  get rows(): Row[] {
    return [...this.#rows.values()];
  }

  get size(): number {
    return this.#rows.size;
  }

  get isFull(): boolean {
    return this.size >= SELECTED_MAX;
  }

  has(row: Row): boolean {
    return this.#rows.has(this.#key(row));
  }

  set(rows: Row[], isSelected: boolean): void {
    for (const row of rows) {
      if (!isSelected) this.#rows.delete(this.#key(row));
      else if (!this.isFull) this.#rows.set(this.#key(row), row);
    }
  }

  clear(): void {
    this.#rows.clear();
  }
}
