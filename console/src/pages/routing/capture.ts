// Captures of unroutable messages.

/** Whether a queue, exchange or policy belongs to a capture. */
export function isCapture(name: string): boolean {
  return name.startsWith('menzil.unroutable.');
}
