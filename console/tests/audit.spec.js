// The audit trail.

import { readFileSync } from 'node:fs';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

test.use({ settings: 'audit_records_max = 60' });

test('the audit trail is searched, paged and exported', async ({ page, broker, open }) => {
  await broker.addUser('ada', 'management');
  await broker.api('PUT', 'policies/%2F/cap', { pattern: '^orders', definition: { 'max-length': 1000 } });
  const channel = await broker.channel();
  for (const name of [...Array(60).keys(), '=1+1', HOSTILE]) {
    await channel.assertExchange(String(name), 'direct', { durable: false });
    await channel.deleteExchange(String(name));
  }
  await open();
  await navigate(page, 'Audit trail');
  const rows = page.getByRole('table', { name: 'audit records' }).locator('tbody tr');
  await expect(rows).toHaveCount(50);
  await expect(rows.first()).toContainText('<img src=x');
  await expect(rows.first()).toContainText(/guest.*exchange\.deleted.*amqp091.*127\.0\.0\.1:\d+/s);
  await expect(page.getByText('Evicted 2 client records')).toBeVisible();

  const download = page.waitForEvent('download');
  await page.getByRole('button', { name: 'Export CSV' }).click();
  const csv = readFileSync(await (await download).path(), 'utf8');
  expect([csv.match(/exchange\.deleted/g).length, csv.includes("'=1+1")]).toEqual([60, true]);

  await page.getByRole('link', { name: 'Next' }).click();
  await expect(rows).toHaveCount(14);
  await expectAccessible(page);
  await page.getByRole('link', { name: 'ada', exact: true }).first().click();
  await expect(rows).toHaveCount(3);
  await page.getByLabel('Action', { exact: true }).fill('permission');
  await page.keyboard.press('Enter');
  await expect(rows).toHaveText([/permission\.created/]);
  await page.getByLabel('Until').fill('2001-01-01T00:00');
  await expect(page.getByText('No audit records match these fields.')).toBeVisible();
  await page.getByRole('link', { name: 'Clear the fields' }).click();
  await page.getByLabel('Filter audit records').fill('max-length');
  await expect(rows).toHaveText([/policy\.set/]);
});
