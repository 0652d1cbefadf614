// Message traces and the story of a message.

import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

const steps = (page) => page.getByRole('list', { name: 'Timeline' }).locator('.badge');

test('trace an exchange, and reach a story from the overview in two clicks', async ({ page, broker, open, clicks }) => {
  const channel = await broker.channel();
  await channel.assertExchange('orders', 'topic');
  await channel.assertQueue('dead');
  await channel.assertQueue('billing', { deadLetterExchange: '', deadLetterRoutingKey: 'dead' });
  await channel.bindQueue('billing', 'orders', 'order.*');
  await open('#/exchanges/%2F/orders');
  await page.getByRole('button', { name: 'Trace', exact: true }).click();
  await expectAccessible(page);
  await page.getByRole('button', { name: 'Start tracing' }).click();
  await expect(page.getByRole('row', { name: 'orders' })).toContainText('Runs until');

  const headers = { tenant: 'acme', note: HOSTILE };
  channel.publish('orders', 'order.paid', Buffer.from('x'), { persistent: true, messageId: 'order-4711', headers });
  channel.publish('orders', HOSTILE, Buffer.from('x'), { messageId: 'lost' });
  await channel.waitForConfirms();
  await channel.consume('billing', (message) => channel.reject(message, !message.fields.redelivered));
  await expect(page.getByRole('row', { name: 'lost' })).toContainText('unroutable');
  await expectAccessible(page);

  await page.goto(`${broker.url}#/`);
  const before = await clicks();
  await navigate(page, 'Traces');
  await page.getByRole('link', { name: 'order-4711' }).click();
  expect((await clicks()) - before).toBe(2);
  // prettier-ignore
  await expect(steps(page)).toHaveText([
    'published', 'routed', 'enqueued', 'confirmed', 'delivered', 'requeued', 'redelivered', 'rejected',
    'dead-lettered', 'enqueued',
  ]);
  await expect(page.getByRole('main')).toContainText("binding 'order.*' from exchange 'orders' to queue 'billing'");
  await expectAccessible(page);

  await page.goBack();
  await page.getByLabel('Find a traced message').fill('acme');
  await expect(page.getByRole('link', { name: 'lost' })).toBeHidden();
  await expect(page.getByRole('link', { name: 'order-4711' })).toBeVisible();
  await page.getByRole('button', { name: 'Stop' }).click();
  await expect(page.getByRole('row', { name: 'Ended at' })).toBeVisible();

  await page.getByRole('button', { name: 'Start a trace' }).click();
  await page.getByLabel('Messages of').selectOption('queue');
  await page.getByLabel('Name', { exact: true }).fill('missing');
  await page.getByRole('button', { name: 'Start tracing' }).click();
  await expect(page.getByRole('dialog').getByRole('alert')).toContainText("there is no queue 'missing'");
});
