import { execFileSync } from 'node:child_process';
import { readdirSync, readFileSync } from 'node:fs';
import { gzipSync } from 'node:zlib';
import { expect, expectAccessible, test } from './fixtures.js';

test('a wrong password and a missing tag are explained, and logging out ends the session', async ({
  page,
  broker,
  open,
}) => {
  await broker.addUser('app', '');
  await page.goto(broker.url);
  for (const [password, error] of [
    ['wrong', 'Wrong username or password'],
    ['app', 'needs the management tag'],
  ]) {
    await page.getByLabel('Username').fill('app');
    await page.getByLabel('Password').fill(password);
    await page.keyboard.press('Enter');
    await expect(page.getByRole('alert')).toContainText(error);
  }
  await expectAccessible(page);
  await open();
  const { token } = await page.evaluate(() => JSON.parse(localStorage.getItem('menzil.session:/')));
  await page.getByRole('button', { name: 'Log out' }).click();
  await expect(page.getByLabel('Username')).toBeVisible();
  const whoami = () => fetch(`${broker.url}api/whoami`, { headers: { Authorization: `Bearer ${token}` } });
  await expect.poll(async () => (await whoami()).status).toBe(401);
});

test('the first load, with the login, takes at most 6 requests and 100 KiB; all pages 250 KiB', async ({
  page,
  broker,
  open,
}) => {
  await broker.api('PUT', 'queues/%2F/orders', { durable: true });
  const requests = [];
  page.on('request', (request) => requests.push(request));
  await open();
  await expect(page.getByText('All queues are empty')).toBeVisible();
  expect(requests.length, requests.map((request) => request.url()).join('\n')).toBeLessThanOrEqual(6);
  const finished = requests.filter((request) => !request.url().includes('/api/live'));
  const sizes = await Promise.all(finished.map((request) => request.sizes()));
  const firstBytes = sizes.reduce((sum, size) => sum + size.responseBodySize + size.responseHeadersSize, 0);
  const assets = new URL('../../crates/admin/console/assets/', import.meta.url);
  const allBytes = readdirSync(assets).reduce(
    (sum, name) => sum + gzipSync(readFileSync(new URL(name, assets))).length,
    0,
  );
  console.log(`first load: ${requests.length} requests, ${firstBytes >> 10} KiB; all pages: ${allBytes >> 10} KiB`);
  expect(firstBytes).toBeLessThanOrEqual(100 << 10);
  expect(allBytes).toBeLessThanOrEqual(250 << 10);
});

test('a lost server and an expired login are announced, and a form survives both', async ({ page, broker, open }) => {
  await open('#/queues');
  await page.getByRole('button', { name: 'Add a queue' }).click();
  await page.getByLabel('Name', { exact: true }).fill('half-typed');
  await broker.stop();
  await expect(page.getByText('The connection to the server is lost')).toBeVisible();
  await page.getByRole('button', { name: 'Add queue' }).click();
  await expect(page.getByRole('dialog').getByRole('alert')).toContainText('cannot be reached');
  await broker.start();
  await expect(page.getByText('Your login has expired')).toBeVisible();
  await expectAccessible(page);
  await page.keyboard.press('Escape');
  await page.getByLabel('Password').fill('guest');
  await page.keyboard.press('Enter');
  await expect(page.getByText('The connection to the server is lost')).toBeHidden();
  await page.getByRole('button', { name: 'Add queue' }).click();
  await expect(page.getByRole('heading', { name: 'half-typed' })).toBeVisible();
});

test('the keyboard reaches a queue through Find', async ({ page, broker, open }) => {
  await broker.api('PUT', 'queues/%2F/orders.billing', { durable: true });
  await open();
  await page.keyboard.press('/');
  await page.keyboard.type('billing');
  await expect(page.getByRole('option', { name: 'orders.billing' })).toBeVisible();
  await expectAccessible(page);
  await page.keyboard.press('Enter');
  await expect(page.getByRole('heading', { name: 'orders.billing' })).toBeVisible();
});

test('the theme follows the system until it is chosen', async ({ page, open }) => {
  const scheme = () => expect.poll(() => page.evaluate(() => getComputedStyle(document.body).colorScheme));
  await page.emulateMedia({ colorScheme: 'dark' });
  await open();
  await scheme().toBe('dark');
  await page.getByRole('button', { name: 'Light theme' }).click();
  await page.reload();
  await scheme().toBe('light');
});

const RUNNERS = {
  Python: [process.env.MENZIL_PYTHON, '-c'],
  'Node.js': ['node', '--input-type=module', '-e'],
  MQTT: ['sh', '-ec'],
  curl: ['sh', '-ec'],
};

for (const [client, [command, ...options]] of Object.entries(RUNNERS)) {
  test(`the first-run snippet for ${client} works`, async ({ page, broker, open }) => {
    await open();
    await expect(page.getByText('No problems found')).toBeVisible();
    await page.getByRole('link', { name: client, exact: true }).click();
    await expect(page.getByRole('link', { name: client, exact: true })).toHaveAttribute('aria-current');
    execFileSync(command, [...options, await page.locator('pre').textContent()], { stdio: 'pipe' });
    if (client === 'MQTT') {
      expect(JSON.stringify(await broker.api('GET', 'mqtt/retained/%2F'))).toContain('sensors/kitchen/temperature');
    } else {
      await expect(page.getByRole('table', { name: 'Longest queues' })).toContainText('hello');
    }
  });
}
