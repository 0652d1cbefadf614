// The typed client of the HTTP API.

import { address, jsonOf } from './http';
import { session } from './session.svelte';
import { stream } from './stream.svelte';
import type { Body, Method, Parameters, Path, Result } from './types';

export { address, ApiError, messageOf } from './http';
export { live, liveList, rights, type Live } from './live.svelte';
export type { Body, Item, Page, Result, Schema } from './types';
export { session };

/** These routes take a POST but change nothing. */
const READ_ONLY = /^\/api\/(explain|previews\/)|^\/api\/mqtt\/retained\/[^/]+\/page|[?&]dry_run=true/;

function method<M extends Method>(name: M) {
  return async <P extends Path<M>>(
    path: P,
    parameters: Parameters<M, P>,
    body?: Body<M, P>,
    headers?: Record<string, string>,
  ): Promise<Result<M, P>> => {
    const target = address(path, parameters);
    const options = {
      method: name.toUpperCase(),
      headers,
      body: body === undefined ? undefined : JSON.stringify(body),
    };
    const result = await jsonOf<Result<M, P>>(await session.send(target, options));
    if (name !== 'get' && !READ_ONLY.test(target)) stream.showChange();
    return result;
  };
}

/** Single requests. After a change, everything live is refreshed. */
export const api = {
  get: method('get'),
  put: method('put'),
  post: method('post'),
  patch: method('patch'),
  delete: method('delete'),
};
