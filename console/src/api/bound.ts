// Lets the server refuse a deletion that would destroy more messages than the user has seen.

import { ApiError } from './http';

export type Bound = { 'if-messages-at-most'?: number };

/** A cluster cannot check the bound until it is upgraded, so callers also count just before. */
export async function withBound<T>(shown: number, remove: (bound: Bound) => Promise<T>): Promise<T> {
  try {
    return await remove({ 'if-messages-at-most': shown });
  } catch (error) {
    if (error instanceof ApiError && error.message.includes('if-messages-at-most need feature level'))
      return remove({});
    throw error;
  }
}

export function isBoundExceeded(error: unknown): error is ApiError {
  return error instanceof ApiError && error.kind === 'too_many_messages';
}
