// Definitions, parameters and the node.

import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, expectAccessible, navigate, test } from './fixtures.js';

const button = (scope, name) => scope.getByRole('button', { name, exact: true });
/** No JavaScript number has this value. */
const LARGE = '9007199254740993';

async function exported(page) {
  const download = page.waitForEvent('download');
  await button(page, 'Download definitions').click();
  return readFileSync(await (await download).path(), 'utf8');
}

function choose(page, text) {
  const file = { name: 'shop.json', mimeType: 'application/json', buffer: Buffer.from(text) };
  return page.getByLabel('Definitions file').setInputFiles(file);
}

test('task 10: export definitions', async ({ page, broker, open, clicks }) => {
  await broker.api('PUT', 'queues/%2F/orders', { durable: true });
  await open();
  await navigate(page, 'Definitions');
  await expect(page.getByText('password hashes')).toBeVisible();
  expect(JSON.parse(await exported(page))).toMatchObject({ queues: [{ name: 'orders' }], users: [{ name: 'guest' }] });
  expect(await clicks()).toBeLessThanOrEqual(2);
  await page.getByLabel('Export from').selectOption('/');
  const ofVhost = JSON.parse(await exported(page));
  expect([ofVhost.queues.length, ofVhost.users]).toEqual([1, undefined]);
});

test('an import shows the differences first, and keeps large integers', async ({ page, broker, open }) => {
  await broker.api('PUT', 'policies/%2F/cap', { pattern: 'a', definition: { 'max-length': 1 } });
  await open('#/definitions');
  await choose(page, '{"queues": [');
  await expect(page.getByRole('alert')).toContainText('cannot be imported');
  await expect(button(page, 'Import definitions')).toBeDisabled();
  await choose(
    page,
    `{"queues": [{"vhost": "/", "name": "orders", "durable": true, "arguments": {"id": ${LARGE}}}], "other": [1],
      "policies": [{"vhost": "/", "name": "cap", "pattern": "b", "definition": {"max-length": 1}}]}`,
  );
  const differences = page.getByRole('table', { name: 'Differences' });
  await expect(differences).toContainText('Creates orders (/)');
  await expect(differences).toContainText('Changes cap (/)');
  await expect(page.getByText('unknown section')).toBeVisible();
  await expectAccessible(page);
  expect(await broker.api('GET', 'queues')).toEqual([]);
  await button(page, 'Import definitions').click();
  await expect(page.getByText('Imported shop.json: 1 created, 1 changed.')).toBeVisible();
  expect(await exported(page)).toContain(LARGE);
});

test('a file is imported into the chosen virtual host', async ({ page, broker, open }) => {
  await broker.api('PUT', 'vhosts/shop');
  await open('#/definitions');
  await choose(page, '{"queues": [{"vhost": "/", "name": "orders", "durable": true}]}');
  await page.getByLabel('Import into').selectOption('shop');
  await expect(page.getByText('orders (shop)')).toBeVisible();
  await button(page, 'Import definitions').click();
  await expect(page.getByText('Imported shop.json')).toBeVisible();
  expect(await broker.api('GET', 'queues')).toMatchObject([{ vhost: 'shop', name: 'orders' }]);
});

test('a global parameter is set and deleted', async ({ page, broker, open }) => {
  await open('#/definitions?tab=parameters');
  await button(page, 'Set a global parameter').click();
  await page.getByLabel('Name', { exact: true }).fill('site');
  await page.getByLabel('Value').fill(`{"id": ${LARGE}}`);
  await expectAccessible(page);
  await button(page, 'Set parameter').click();
  await button(page, 'Delete site').click();
  expect(await (await broker.request('GET', 'global-parameters/site')).text()).toContain(LARGE);
  await button(page, 'Delete parameter').click();
  await expect(page.getByRole('dialog')).toBeHidden();
  expect((await broker.request('GET', 'global-parameters/site')).status).toBe(404);
});

test('node settings are changed, and an alarm is shown', async ({ page, broker, open }) => {
  const before = await broker.api('GET', 'watermarks');
  await open('#/node');
  await expect(page.getByRole('table', { name: 'Listeners' })).toContainText(String(broker.ports.amqp));
  await button(page, 'Edit settings').click();
  await page.getByLabel('Cluster name').fill('shop-eu');
  await page.getByLabel('Memory high watermark').fill('1 MB');
  await page.getByLabel('Log level').selectOption('debug');
  await expectAccessible(page);
  await button(page, 'Save settings').click();
  await expect(page.getByText('Memory alarm: publishers are blocked.')).toBeVisible();
  await expect(page.getByRole('main')).toContainText(/Cluster name\s*shop-eu.*Log level\s*debug/s);
  expect(await broker.api('GET', 'watermarks')).toMatchObject({
    memory_limit: 1e6,
    disk_free_limit: before.disk_free_limit,
  });
  await expectAccessible(page);
});

test('the node is drained and revived, and its statistics are reset', async ({ page, broker, open }) => {
  await broker.channel();
  await open('#/node');
  await button(page, 'Drain').click();
  await expect(page.getByRole('dialog')).toContainText('closes 1 client connection ');
  await expectAccessible(page);
  await button(page, 'Drain node').click();
  await expect(page.getByText('This node is drained.')).toBeVisible();
  await expect(broker.channel()).rejects.toThrow();
  await button(page, 'Revive').click();
  await expect(button(page, 'Drain')).toBeVisible();
  await broker.channel();

  await button(page, 'Reset statistics').click();
  const reset = page.waitForResponse('**/api/reset');
  await button(page.getByRole('dialog'), 'Reset statistics').click();
  expect((await reset).status()).toBe(204);
});

test('a monitoring user sees certificates, and cannot change the node', async ({ page, broker, open }) => {
  const [certificate, key] = ['cert.pem', 'key.pem'].map((name) => join(broker.folder, name));
  const request = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 10 -subj /CN=broker.test';
  execFileSync('openssl', [...request.split(' '), '-out', certificate, '-keyout', key], { stdio: 'ignore' });
  await broker.addUser('watcher', 'monitoring');
  await broker.stop();
  await broker.start(`tls_certificate = "${certificate}"\ntls_key = "${key}"\namqp_tls = "127.0.0.1:0"`);
  await open('#/node', 'watcher');
  await expect(page.getByRole('table', { name: 'Certificates' })).toContainText(/CN=broker\.test.*in 10 d/s);
  await expect(page.getByRole('button', { name: /Edit settings|Reset|Drain/ })).toHaveCount(0);
});
