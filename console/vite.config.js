import { svelte } from '@sveltejs/vite-plugin-svelte';
import { defineConfig } from 'vite';

export default defineConfig({
  // Relative addresses let a proxy serve the console under a prefix.
  base: './',
  plugins: [svelte()],
  build: {
    outDir: '../crates/admin/console',
    emptyOutDir: true,
    cssCodeSplit: false,
    modulePreload: false,
    license: { fileName: 'assets/licenses.txt' },
  },
  server: { proxy: { '/api': process.env.MENZIL_URL ?? 'http://127.0.0.1:15672' } },
});
