// Files and text that leave the console.

import { toast } from './feedback.svelte';

export function download(name: string, content: BlobPart): void {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([content], { type: 'application/octet-stream' }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

/**
 * Text that a spreadsheet would read as a formula gets a leading apostrophe. Excel reads UTF-8 only after a byte order
 * mark.
 */
export function csv(rows: unknown[][]): string {
  const field = (value: unknown): string => {
    if (typeof value === 'number') return String(value);
    // Spreadsheets that expect another separator also start a cell after a semicolon, tab or line break.
    const text = String(value ?? '').replace(/(?<=^|[;\t\r\n])(?=[\s"]*[=+\-@＝＋－＠])/g, "'");
    return `"${text.replaceAll('"', '""')}"`;
  };
  return '\ufeff' + rows.map((row) => `${row.map(field).join(',')}\r\n`).join('');
}

export async function copy(text: string): Promise<void> {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    if (!copyByCommand(text)) return toast('The browser does not allow copying. Select the text instead.', 'error');
  }
  toast('Copied.');
}

/** Browsers have `navigator.clipboard` only over HTTPS and on localhost. */
function copyByCommand(text: string): boolean {
  const fill = (event: ClipboardEvent): void => {
    event.clipboardData?.setData('text/plain', text);
    event.preventDefault();
  };
  addEventListener('copy', fill);
  // Safari copies only while something is selected.
  getSelection()?.selectAllChildren(document.querySelector('dialog[open]') ?? document.body);
  const isCopied = document.execCommand('copy');
  getSelection()?.removeAllRanges();
  removeEventListener('copy', fill);
  return isCopied;
}
