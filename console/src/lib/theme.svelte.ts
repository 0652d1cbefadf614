// Light or dark: the system's choice unless the user has made one.

import { MediaQuery } from 'svelte/reactivity';

const system = new MediaQuery('prefers-color-scheme: dark');
let chosen = $state(localStorage.getItem('menzil.theme'));

export const theme = {
  get name(): string {
    return chosen ?? (system.current ? 'dark' : 'light');
  },

  toggle(): void {
    const next = this.name === 'dark' ? 'light' : 'dark';
    chosen = (next === 'dark') === system.current ? null : next;
    if (chosen) localStorage.setItem('menzil.theme', chosen);
    else localStorage.removeItem('menzil.theme');
  },
};
