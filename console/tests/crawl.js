// Follows the console's links to one page of every kind.

import { expect } from './fixtures.js';

/** Addresses with the same section, depth and tab show the same kind of page. */
function kindOf(address) {
  const [path, query] = address.split('?');
  return `${path.split('/')[1]} ${path.split('/').length} ${new URLSearchParams(query).get('tab') ?? ''}`;
}

/** Calls `check` on each kind of page, and returns the kinds. Of several links to one kind it follows the longest. */
export async function visitAll(page, check) {
  const [visited, found] = [new Set(), new Map([[kindOf('#/'), '#/']])];
  for (const kind of found.keys()) {
    visited.add(kind);
    await page.goto(page.url().split('#')[0] + found.get(kind));
    await page.reload();
    await expect(page.getByRole('heading', { level: 1 })).toBeVisible();
    await expect(page.locator('[aria-busy=true]')).toHaveCount(0);
    expect.soft(await page.getByRole('alert').allTextContents(), page.url()).toEqual([]);
    await check();
    for (const address of await page
      .locator('a[href^="#/"]')
      .evaluateAll((links) => links.map((a) => a.getAttribute('href')))) {
      const other = kindOf(address);
      if (!visited.has(other) && address.length > (found.get(other)?.length ?? 0)) found.set(other, address);
    }
  }
  return [...visited];
}
