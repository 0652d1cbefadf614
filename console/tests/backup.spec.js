import { renameSync } from 'node:fs';
import { join } from 'node:path';
import { expect, expectAccessible, test } from './fixtures.js';

test('the overview shows the state of the backup to users with the monitoring tag', async ({ page, broker, open }) => {
  const line = page.getByText(/^\s*Backup:/);
  await open();
  await expect(line).toHaveText('Backup: off');

  const store = join(broker.folder, 'store');
  await broker.stop();
  await broker.start(`backup_url = "${store}"`);
  await page.goto('about:blank');
  await open();
  await expect(line).toHaveText(`Backup: ${store} · up to date`);
  await expect(page.getByText(/^Restorable until .+ · verified at /)).toBeVisible();
  await expectAccessible(page);

  renameSync(store, `${store}-away`);
  await broker.addUser('ada', 'management');
  await expect(line).toContainText(`Backup: ${store} · failing: `);
  await expect(page.getByRole('region', { name: 'Findings' })).toContainText(`The backup to '${store}' is failing`);
  await expectAccessible(page);

  await page.getByRole('button', { name: 'Log out' }).click();
  await open('#/', 'ada');
  await expect(page.getByText('No problems found.')).toBeVisible();
  await expect(page.locator('body')).not.toContainText(store);
});
