// Fixtures for the browser tests. Every test fails on a script error, a content security policy violation, an alert, or
// a request to another origin.

import AxeBuilder from '@axe-core/playwright';
import { test as base, expect } from '@playwright/test';
import { Broker } from './broker.js';

export { expect };

/** Markup, quotes, control and right-to-left characters. */
export const HOSTILE = `<img src=x onerror=alert(1)>"'\u0007\u202eגבא/?#%`;

export const test = base.extend({
  /** The broker's settings in TOML: `test.use({ settings: '…' })`. */
  settings: ['', { option: true }],

  broker: async ({ settings }, use) => {
    const broker = new Broker();
    await broker.start(settings);
    await use(broker);
    await broker.close();
  },

  page: async ({ page, broker }, use) => {
    const problems = [];
    page.on('pageerror', (error) => problems.push(error.stack));
    page.on('dialog', (dialog) => problems.push(`alert: ${dialog.message()}`));
    page.on('console', (message) => {
      if (message.type() === 'error' && !message.text().startsWith('Failed to load resource'))
        problems.push(message.text());
    });
    page.on('request', (request) => {
      const isOwn = request.url().replace('blob:', '').startsWith(broker.url) || request.url().startsWith('data:');
      if (!isOwn && !request.isNavigationRequest()) problems.push(`request to ${request.url()}`);
    });
    await use(page);
    expect(problems).toEqual([]);
  },

  /** `open('#/queues', 'ada')` logs in and opens a page. The password is the user's name. */
  open: async ({ page, broker }, use) => {
    await use(async (hash = '#/', username = 'guest') => {
      await page.goto(broker.url + hash);
      await page.getByLabel('Username').fill(username);
      await page.getByLabel('Password').fill(username);
      await page.keyboard.press('Enter');
      await expect(page.getByRole('button', { name: 'Skip to content' })).toBeAttached();
    });
  },

  /** The number of times that the mouse was pressed. */
  clicks: async ({ page }, use) => {
    await page.addInitScript(() =>
      addEventListener('mousedown', () => (window.clicks = (window.clicks ?? 0) + 1), true),
    );
    await use(() => page.evaluate(() => window.clicks ?? 0));
  },
});

/** Follows a link of the main navigation. One under "More" takes two clicks. */
export async function navigate(page, name) {
  const pages = page.getByRole('navigation', { name: 'Pages' });
  const link = pages.getByRole('link', { name, includeHidden: true });
  await link.waitFor({ state: 'attached' });
  if (await link.isHidden()) await pages.getByRole('button', { name: 'More' }).click();
  await link.click();
}

/** Checks that axe-core finds no violation in the page as it is now. */
export async function expectAccessible(page) {
  // Every rule runs, but axe-core does not describe each element that passes.
  const axe = new AxeBuilder({ page }).options({ resultTypes: ['violations'] });
  const { violations } = await axe.setLegacyMode().analyze();
  expect
    .soft(violations.map(({ id, nodes }) => `${page.url()} ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`))
    .toEqual([]);
}
