// Responses that stay current for as long as the component that asked for them exists.

import { route } from '../lib/route.svelte';
import { address, type ApiError } from './http';
import { stream } from './stream.svelte';
import type { Item, Page, Parameters, Path, Result } from './types';

export interface Live<T> {
  /** Undefined until the first response. It keeps its value while there is an error or a new request. */
  readonly data: T | undefined;
  readonly error: ApiError | undefined;
  /** The virtual hosts of a cluster that `data` leaves out, because their leaders did not answer. */
  readonly missing: string | undefined;
}

function watch<T>(pathOf: () => string | undefined): Live<T> {
  let data = $state.raw<T>();
  let error = $state.raw<ApiError>();
  let missing = $state<string>();
  const path = $derived(pathOf());
  $effect(() => {
    if (path === undefined) return void (data = error = missing = undefined);
    return stream.watch(path, (body, failure, leftOut) => {
      error = failure;
      if (!failure) [data, missing] = [body as T, leftOut];
    });
  });
  return {
    get data() {
      return data;
    },
    get error() {
      return error;
    },
    get missing() {
      return missing;
    },
  };
}

/** Watches a GET route, unless `parameters` returns undefined. */
export function live<P extends Path<'get'>>(
  path: P,
  parameters: () => Parameters<'get', P> | undefined,
): Live<Result<'get', P>> {
  return watch(() => {
    const given = parameters();
    return given === undefined ? undefined : address(path, given);
  });
}

export interface LiveList<Row> extends Live<Page<Row>> {
  /** Starts the names of the list's parameters in the page's address. */
  readonly prefix: string;
  /** The field to sort by, after a minus sign for descending order. */
  readonly sort: string;
  /** The request for another page with the same filter and order. */
  address(page: number, size: number): string;
}

interface ListOptions {
  /** Needed for a second list on one page. */
  prefix?: string;
  /** The default order, such as `-messages`. */
  sort?: string;
  /** The API parameter that takes the filter's text. */
  filter?: 'name' | 'search';
  pageSize?: number;
}

/** Watches the page of a list that the address selects with `q`, `regex`, `sort` and `page`. */
export function liveList<P extends Path<'get'>>(
  path: P,
  parameters: () => Parameters<'get', P> | undefined,
  { prefix = '', sort: defaultSort = '', filter = 'name', pageSize = 50 }: ListOptions = {},
): LiveList<Item<P>> {
  const sort = $derived(route.get(`${prefix}sort`) || defaultSort);
  const addressOf = (page: number, page_size: number): string =>
    address(path, {
      [filter]: route.get(`${prefix}q`),
      use_regex: route.get(`${prefix}regex`) ? true : undefined,
      sort: sort.replace(/^-/, ''),
      sort_reverse: sort.startsWith('-') || undefined,
      ...(parameters() as object),
      page,
      page_size,
    });
  const page = $derived(Math.max(1, Math.floor(Number(route.get(`${prefix}page`))) || 1));
  const list = watch<Page<Item<P>>>(() => (parameters() === undefined ? undefined : addressOf(page, pageSize)));
  $effect(() => {
    const isPastEnd = list.error?.kind === 'page_out_of_range' || (list.data?.page === page && !list.data.items.length);
    if (isPastEnd && page > 1) route.set({ [`${prefix}page`]: undefined });
  });
  return {
    get data() {
      return list.data;
    },
    get error() {
      return list.error;
    },
    get missing() {
      return list.missing;
    },
    get sort() {
      return sort;
    },
    prefix,
    address: addressOf,
  };
}

type Rights = Record<'configure' | 'write' | 'read' | 'policies', boolean>;

/** What the user may do with a queue or exchange, or with any of a virtual host. Nothing until that is known. */
export function rights(
  object: () => { vhost: string; queue?: string; exchange?: string } | undefined,
): Readonly<Rights> {
  const answer = live('/api/rights/{vhost}', () => {
    const given = object();
    return given?.exchange === '' ? { ...given, exchange: 'amq.default' } : given;
  });
  const has = (right: keyof Rights): boolean => !answer.error && (answer.data?.[right] ?? false);
  return {
    get configure() {
      return has('configure');
    },
    get write() {
      return has('write');
    },
    get read() {
      return has('read');
    },
    get policies() {
      return has('policies');
    },
  };
}
