import { once } from 'node:events';
import rhea from 'rhea';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

/** A consumer on its own connection, which acknowledges nothing. */
async function consume(broker, name, queue, messages = 0) {
  const channel = await broker.channel(name);
  await channel.assertQueue(queue);
  for (let sent = 0; sent < messages; sent++) channel.sendToQueue(queue, Buffer.from('job'));
  await channel.prefetch(20);
  await channel.consume(queue, () => {});
  return channel;
}

test('task 7: find an idle consumer, and tell it from a stuck one', async ({ page, broker, open, clicks }) => {
  await consume(broker, 'mailer', 'mail');
  await consume(broker, 'billing', 'invoices', 50);
  await open();
  await navigate(page, 'Consumers');
  const rows = page.getByRole('table', { name: 'consumers' }).locator('tbody tr');
  await expect(rows).toHaveText([
    /billing.*invoices.*stuck\s+Holds 20 messages, never acked/s,
    /mailer.*mail.*idle\s+No recent deliveries/s,
  ]);
  expect(await clicks()).toBe(1);
  await expectAccessible(page);

  await page.getByRole('combobox', { name: 'State' }).selectOption('idle');
  await expect(rows).toHaveText([/mailer/]);
  await rows.getByRole('link', { name: 'mail', exact: true }).click();
  await page.getByRole('navigation', { name: 'Sections' }).getByRole('link', { name: 'Consumers' }).click();
  await expect(rows).toHaveText([/mailer/]);
});

test('task 9: why are publishers blocked', async ({ page, broker, open, clicks }) => {
  const channel = await broker.channel('importer');
  await channel.assertQueue('imports');
  channel.sendToQueue('imports', Buffer.alloc(1 << 20));
  await channel.waitForConfirms();
  await broker.api('PUT', 'watermarks', { disk_free_limit: '1000TB' });
  channel.sendToQueue('imports', Buffer.from('blocked'));
  await open();
  const findings = page.getByRole('region', { name: 'Findings' });
  await expect(findings).toContainText(/1 connection waiting.*free disk space .* is below the limit.*queue 'imports'/);
  await expect(findings).toContainText('set_disk_free_limit');
  expect(await clicks()).toBe(0);

  await navigate(page, 'Connections');
  await page
    .getByRole('row', { name: /blocked/ })
    .getByRole('link', { name: 'importer' })
    .click();
  await expect(page.getByText('An alarm, a large backlog or a quota blocks this publisher')).toBeVisible();
});

test('a connection leads to its channels and consumers, and closes with a reason', async ({ page, broker, open }) => {
  const channel = await consume(broker, HOSTILE, HOSTILE, 3);
  await consume(broker, 'other', 'other');
  const tab = (name) => page.getByRole('navigation', { name: 'Sections' }).getByRole('link', { name }).click();
  const consumers = page.getByRole('table', { name: 'consumers' }).locator('tbody tr');
  await open('#/connections?q=onerror');
  await expect(page.getByText('1 of 2')).toBeVisible();
  await expectAccessible(page);
  await page.getByRole('link', { name: '<img' }).click();
  await expect(page.getByRole('heading', { name: 'Client properties' })).toBeVisible();
  await expectAccessible(page);
  await tab('Consumers');
  await expect(consumers).toHaveText([/<img/]);
  await tab('Channels');
  await page.getByRole('table', { name: 'channels' }).getByRole('link', { name: '<img' }).click();
  await expect(page.getByText('Prefetch count', { exact: true })).toBeVisible();
  await expectAccessible(page);
  await page.getByRole('link', { name: '<img' }).click();

  const closed = once(channel.connection, 'close');
  await page.getByRole('button', { name: 'Close connection' }).click();
  await expect(page.getByRole('dialog')).toContainText('requeues 3 unacknowledged messages');
  await page.getByLabel('Reason').fill('bakım için');
  await page.getByRole('button', { name: 'Close 1 connection' }).click();
  expect(String(await closed)).toContain('bakım için');
  await expect(page.getByRole('table', { name: 'connections' }).locator('tbody tr')).toHaveText([/other/]);
});

test('all connections of a user are closed at once', async ({ page, broker, open }) => {
  for (const name of ['first', 'second', 'third']) await broker.channel(name);
  await open('#/connections');
  await page.getByRole('link', { name: 'second' }).click();
  await page.getByRole('button', { name: 'Close connection' }).click();
  await page.getByLabel('Close all 3 connections of user guest').check();
  await page.getByRole('button', { name: 'Close 3 connections' }).click();
  await expect(page.getByText('No client is connected.')).toBeVisible();
});

test("a management user is not offered other users' connections", async ({ page, broker, open }) => {
  await consume(broker, 'mailer', 'mail');
  await broker.addUser('ada', 'management');
  await open('#/consumers', 'ada');
  await expect(page.getByRole('row', { name: /mailer/ }).getByRole('link')).toHaveText(['mail']);
});

test("a monitoring user is not offered to close another user's connection", async ({ page, broker, open }) => {
  await broker.channel('mailer');
  await broker.addUser('ada', 'monitoring');
  await open('#/connections', 'ada');
  await page.getByRole('link', { name: 'mailer' }).click();
  await expect(page.getByRole('heading', { name: 'Client properties' })).toBeVisible();
  await expect(page.getByRole('button', { name: 'Close connection' })).toHaveCount(0);
});

test('the links of an AMQP 1.0 connection are listed with their credit', async ({ page, broker, open }) => {
  await broker.api('PUT', 'queues/%2F/work', { durable: true });
  const [host, port] = ['127.0.0.1', broker.ports.amqp];
  const login = { username: 'guest', password: 'guest', container_id: 'billing' };
  const client = rhea.connect({ host, port, reconnect: false, ...login });
  client.on('disconnected', () => {});
  client.open_sender({ name: HOSTILE, target: {} });
  await once(client.open_receiver({ name: 'in', source: '/queues/work', credit_window: 7 }), 'receiver_open');
  await open('#/connections');
  await page.getByRole('link', { name: 'billing' }).click();
  await page.getByRole('navigation', { name: 'Sections' }).getByRole('link', { name: 'Links' }).click();
  await expect(page.getByRole('table', { name: 'Links' }).locator('tbody tr')).toHaveText([
    /<img src=x.*Sends\s*Any\s*0\s*1,000/s,
    /in\s*Receives\s*\/queues\/work\s*0\s*7/s,
  ]);
  await expectAccessible(page);
});
