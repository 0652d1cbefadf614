// The virtual hosts that the user can see; the shell keeps the list current.

import { route } from './route.svelte';

export const vhosts = $state<{ names: string[] }>({ names: [] });

/** The virtual host for a page or form that needs exactly one: the selected one, else `/`, else the first. */
export function currentVhost(): string | undefined {
  return route.vhost ?? (vhosts.names.includes('/') ? '/' : vhosts.names[0]);
}

/** Whether lists mix several virtual hosts, and so need a column for them. */
export function showsVhosts(): boolean {
  return route.vhost === undefined && vhosts.names.length > 1;
}
