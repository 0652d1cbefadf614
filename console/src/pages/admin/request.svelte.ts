// Single requests that follow a form as it is typed, such as previews.

import { ApiError, messageOf } from '../../api';

interface Requested<T> {
  /** Keeps its value while a new request is pending. */
  data: T | undefined;
  readonly error: string | undefined;
}

const DELAY_MS = 200;

/** Sends `input` shortly after it last changed, unless it is undefined. */
export function requested<I, T>(input: () => I | undefined, send: (input: I) => Promise<T>): Requested<T> {
  const result = $state<{ data: T | undefined; error: string | undefined }>({ data: undefined, error: undefined });
  // As text, an equal input does not repeat the request.
  const text = $derived(JSON.stringify(input()));
  $effect(() => {
    if (text === undefined) return void (result.data = result.error = undefined);
    let isCurrent = true;
    const timer = setTimeout(async () => {
      const outcome = await send(JSON.parse(text) as I).then(
        (data) => ({ data, error: undefined }),
        (error: unknown) => ({ data: undefined, error: messageOf(error) }),
      );
      if (isCurrent) Object.assign(result, outcome);
    }, DELAY_MS);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  });
  return result;
}

/** Whether a GET finds its object. */
export async function exists(request: Promise<unknown>): Promise<boolean> {
  try {
    await request;
    return true;
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return false;
    throw error;
  }
}

/** The response to a list request that has `page`. */
export function pageOf<P extends { items: unknown[] }>(listing: P | unknown[] | undefined): P | undefined {
  return Array.isArray(listing) ? undefined : listing;
}
