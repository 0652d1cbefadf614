// Functions for the pages of users and virtual hosts.

import { live } from '../../api';
import { count } from '../../lib/format';
import { pageOf } from './request.svelte';

const NAMES_MAX = 4;

export function tagsOf(text: string): string[] {
  return text
    .split(',')
    .map((tag) => tag.trim())
    .filter(Boolean);
}

/** The virtual hosts of each user, or the reverse. Known only while all permissions fit in one page. */
export function liveAccess(by: 'user' | 'vhost'): { readonly isKnown: boolean; of(name: string): string } {
  const permissions = live('/api/permissions', () => ({ page: 1, page_size: 500, columns: 'user,vhost' }));
  return {
    get isKnown() {
      return (pageOf(permissions.data)?.page_count ?? Infinity) <= 1;
    },
    of(name) {
      const own = pageOf(permissions.data)?.items.filter((one) => one[by] === name) ?? [];
      const names = own.slice(0, NAMES_MAX).map((one) => (by === 'user' ? one.vhost : one.user));
      return names.join(', ') + (own.length > NAMES_MAX ? ` and ${count(own.length - NAMES_MAX)} more` : '');
    },
  };
}
