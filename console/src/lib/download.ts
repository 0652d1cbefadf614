// Files and text that leave the console.

import { toast } from './feedback.svelte';

export function download(name: string, content: BlobPart): void {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([content], { type: 'application/octet-stream' }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

/** Text that a spreadsheet would read as a formula gets a leading apostrophe. */
export function csv(rows: unknown[][]): string {
  const field = (value: unknown): string => {
    if (typeof value === 'number') return String(value);
    // Spreadsheets that expect another separator also start a cell after a semicolon, tab or line break.
    const text = String(value ?? '').replace(/(?<=^|[;\t\r\n])(?=[\s"]*[=+\-@＝＋－＠])/g, "'");
    return `"${text.replaceAll('"', '""')}"`;
  };
  return rows.map((row) => `${row.map(field).join(',')}\r\n`).join('');
}

export async function copy(text: string): Promise<void> {
  try {
    await navigator.clipboard.writeText(text);
    toast('Copied.');
  } catch {
    toast('The browser allows copying only over HTTPS or on localhost. Select the text instead.', 'error');
  }
}
