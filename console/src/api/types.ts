// Types of requests and responses, derived from the server's OpenAPI document.

import type { components, paths } from './schema';

export type Schema = components['schemas'];
export type Method = 'get' | 'put' | 'post' | 'patch' | 'delete';

/** The documented paths that support a method. */
export type Path<M extends Method> = {
  [P in keyof paths]: paths[P][M] extends { responses: unknown } ? P : never;
}[keyof paths];

type PathParameters<P> = P extends `${string}{${infer Name}}${infer Rest}`
  ? Record<Name, string> & PathParameters<Rest>
  : unknown;

type QueryParameters<O> = O extends { parameters: { query?: infer Q } }
  ? [NonNullable<Q>] extends [never]
    ? unknown
    : NonNullable<Q>
  : unknown;

/** Path and query parameters in one object. A GET may leave out a final `{vhost}` to read all virtual hosts. */
export type Parameters<M extends Method, P extends keyof paths> = QueryParameters<paths[P][M]> &
  ([M, P] extends ['get', `${string}/{vhost}`] ? { vhost?: string | undefined } : PathParameters<P>);

export type Body<M extends Method, P extends keyof paths> = paths[P][M] extends {
  requestBody?: { content: { 'application/json': infer B } };
}
  ? B
  : never;

export type Result<M extends Method, P extends keyof paths> = paths[P][M] extends {
  responses: { 200: { content: { 'application/json': infer R } } };
}
  ? R
  : unknown;

export interface Page<Row> {
  items: Row[];
  page: number;
  page_count: number;
  filtered_count: number;
  total_count: number;
}

/** The item type of a route that returns a list. */
export type Item<P extends keyof paths> =
  Extract<Result<'get', P>, { items: unknown }> extends { items: (infer Row)[] } ? Row : never;
