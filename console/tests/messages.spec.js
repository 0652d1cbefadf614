// The message browser, dead letters, delayed messages and the publish form.

import { readFileSync } from 'node:fs';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

const button = (within, name) => within.getByRole('button', { name, exact: true });
const listed = (page) => page.getByRole('list', { name: 'Messages' }).getByRole('link');
const payload = (page) => page.getByRole('group', { name: 'Payload', exact: true });
const peek = (broker, queue) => broker.api('GET', `queues/%2F/${queue}/messages?count=10000`);

/** Fills the queue `inbox` with [body, options] pairs. */
async function inbox(broker, messages) {
  const channel = await broker.channel();
  await channel.assertQueue('inbox');
  for (const [body, options] of messages) channel.sendToQueue('inbox', Buffer.from(body), options);
  await channel.waitForConfirms();
}

/** Publishes with these keys to `billing`, whose consumer rejects them into `dead`. */
async function rejected(broker, keys) {
  const channel = await broker.channel();
  await channel.assertExchange('orders', 'topic');
  await channel.assertQueue('dead');
  await channel.assertQueue('billing', { deadLetterExchange: '', deadLetterRoutingKey: 'dead' });
  await channel.bindQueue('billing', 'orders', '#');
  const { consumerTag } = await channel.consume('billing', (message) => channel.reject(message, false));
  keys.forEach((key, at) => channel.publish('orders', key, Buffer.from(String(at)), { persistent: true }));
  await expect.poll(async () => (await channel.checkQueue('dead')).messageCount).toBe(keys.length);
  await channel.cancel(consumerTag);
  return channel;
}

const numbered = (length, of) => Array.from({ length }, (_, at) => of(at));

test('task 3: look into a queue without consuming', async ({ page, broker, open, clicks }) => {
  await inbox(broker, [['{"order":12345678901234567890,"tags":[]}', { headers: { tenant: 'acme' } }], ['b'], ['c']]);
  const before = await peek(broker, 'inbox');
  await open();
  await navigate(page, 'Queues');
  await page.getByRole('row', { name: 'inbox' }).getByRole('link', { name: '3', exact: true }).click();
  await expect(listed(page)).toHaveCount(3);
  expect(await payload(page).textContent()).toBe('{\n  "order": 12345678901234567890,\n  "tags": []\n}');
  await expect(page.getByRole('region', { name: 'Message' })).toContainText('acme');
  expect(await clicks()).toBeLessThanOrEqual(2);
  expect(await peek(broker, 'inbox')).toEqual(before);
  expect(before.map((message) => message.redelivered)).toEqual([false, false, false]);
  await expectAccessible(page);
});

test('task 4: move dead letters back', async ({ page, broker, open, clicks }) => {
  const channel = await rejected(
    broker,
    numbered(2500, (at) => `order.${at}.paid`),
  );
  await channel.assertQueue('audit');
  await channel.bindQueue('audit', 'orders', '#');
  await open();
  await navigate(page, 'Dead letters');
  await page.getByRole('link', { name: 'dead', exact: true }).click();
  await expect(page.getByRole('row', { name: 'billing' })).toContainText(/rejected.*orders.*order\.\*\.paid/s);
  await expectAccessible(page);
  await button(page, 'Replay 2,500').click();
  await expect(page.getByText('Moved 2,500 messages back to the original queue.')).toBeVisible();
  await expect(page.getByText('This queue has no dead letters.')).toBeVisible();
  expect(await clicks()).toBeLessThanOrEqual(3);
  expect((await peek(broker, 'billing')).map((message) => message.payload)).toEqual(numbered(2500, String));
  expect(await peek(broker, 'audit')).toEqual([]);
});

test('a trial shows what failed again, and a replay says what stayed', async ({ page, broker, open }) => {
  const channel = await rejected(broker, [...numbered(30, () => 'order.paid'), 'order.new', 'order.new']);
  await channel.consume('billing', (message) => message && channel.reject(message, false));
  await open('#/dead-letters/%2F/dead');
  await button(page, 'Try 10 first').click();
  await expect(page.getByRole('row', { name: 'order.paid' })).toContainText('10 failed again');
  await channel.deleteQueue('billing');
  await button(page, 'Replay 2').click();
  await expect(page.getByText('2 messages stayed here: the original queue no longer exists')).toBeVisible();

  await channel.assertQueue('billing');
  await page.getByRole('row', { name: 'order.new' }).getByRole('link', { name: '2', exact: true }).click();
  await expect(listed(page)).toHaveCount(2);
  await page.getByRole('checkbox', { name: 'Select message' }).last().check();
  await button(page, 'Replay 1 selected').click();
  await expect(listed(page)).toHaveCount(1);
  expect((await peek(broker, 'billing')).map((message) => message.payload)).toEqual(['31']);
});

test('the filter and the selected message are in the address', async ({ page, broker, open }) => {
  await inbox(
    broker,
    numbered(10_100, (at) => [at === 10_050 ? 'needle' : `hay ${at}`]),
  );
  await open('#/queues/%2F/inbox?tab=messages');
  await button(page, 'Show more').click();
  await expect(listed(page)).toHaveCount(100);
  await listed(page).nth(70).click();
  await page.reload();
  await expect(payload(page)).toHaveText('hay 70');
  await page.getByLabel('Payload text').fill('needle');
  await expect(page.getByText('0 matches in 10,000 scanned')).toBeVisible();
  await page.reload();
  await button(page, 'Continue scanning').click();
  await expect(payload(page)).toHaveText('needle');
});

test('hostile bodies are shown as text', async ({ page, broker, open }) => {
  const large = Buffer.alloc(16 << 20, 'é<b>');
  const death = { queue: HOSTILE, reason: HOSTILE, time: 1e300 };
  await inbox(broker, [
    [`${HOSTILE}<script>alert(2)</script>`, { contentType: 'text/html', headers: { [HOSTILE]: HOSTILE } }],
    [[0xff, 0xfe, 0x00, 0x41], { headers: { 'x-death': [null, 7, death] } }],
    [large, { persistent: true }],
    ['['.repeat(2000) + ']'.repeat(2000)],
  ]);
  await open('#/queues/%2F/inbox?tab=messages');
  await expect(payload(page)).toHaveText(`<img src=x onerror=alert(1)>"'␇‹U+202E›גבא/?#%<script>alert(2)</script>`);
  expect(await page.locator('main').textContent()).not.toMatch(/\u202e/);
  await expect(page.locator('main img, main script')).toHaveCount(0);

  await listed(page).nth(1).click();
  await expect(payload(page)).toHaveText('0000 ff fe 00 41 ...A');
  await expect(page.getByText('4 B, not UTF-8')).toBeVisible();
  await expectAccessible(page);

  await listed(page).nth(2).click();
  await expect(page.getByText('Showing the first 64 KiB')).toBeVisible();
  await expect(payload(page)).toContainText('é<b>é<b>');
  const [download] = await Promise.all([page.waitForEvent('download'), button(page, 'Download').click()]);
  expect(readFileSync(await download.path()).equals(large)).toBe(true);

  await listed(page).nth(3).click();
  await expect(button(page, 'JSON')).toHaveAttribute('aria-pressed', 'true');
  expect((await payload(page).textContent()).length).toBeLessThan(4000 * 60);
});

test('a message is edited and published, and another is taken', async ({ page, broker, open }) => {
  await inbox(broker, [['first', { persistent: true, messageId: 'm1', headers: { try: 2 } }], [[0xff, 0x0d]]]);
  await open('#/queues/%2F/inbox?tab=messages');
  const dialog = page.getByRole('dialog');
  for (const at of [0, 1]) {
    await listed(page).nth(at).click();
    await button(page, 'Edit and publish').click();
    if (at === 0) await dialog.getByLabel('Payload', { exact: true }).fill('edited');
    await button(dialog, 'Publish message').click();
    await expect(dialog).toContainText('Message published and routed');
    await expectAccessible(page);
    await page.keyboard.press('Escape');
  }
  const [first, binary, edited, copy] = await peek(broker, 'inbox');
  expect([edited.payload, edited.properties, copy.payload]).toEqual(['edited', first.properties, binary.payload]);

  await button(page, 'Get messages…').click();
  await dialog.getByLabel('Ack mode').selectOption('Automatic ack');
  await button(dialog, 'Get and remove 1 message').click();
  await expect(payload(dialog)).toHaveText('first');
  await page.keyboard.press('Escape');
  await expect(listed(page)).toHaveCount(3);
});

test('a message that is not routed links to the explanation', async ({ page, broker, open }) => {
  await inbox(broker, []);
  await open('#/queues/%2F/inbox');
  await button(page, 'Publish message').click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Routing key').fill('inbx');
  await dialog.getByLabel('Payload', { exact: true }).fill('not base64!');
  await dialog.getByLabel('Payload encoding').selectOption('Base64');
  await button(dialog, 'Publish message').click();
  await expect(dialog.getByRole('alert')).toHaveText('payload: invalid base64');
  await dialog.getByLabel('Payload encoding').selectOption('String');
  await button(dialog, 'Publish message').click();
  await expect(dialog).toContainText('published, but not routed');
  await expect(dialog.getByRole('link', { name: 'Explain why' })).toHaveAttribute('href', /^#\/explain\?.*key=inbx/);
});

test('delayed messages are listed and cancelled', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await channel.assertExchange('later', 'fanout', { arguments: { 'x-delayed': true } });
  for (const key of ['tea', 'lunch']) channel.publish('later', key, Buffer.from('x'), { headers: { 'x-delay': 36e5 } });
  await channel.waitForConfirms();
  await open('#/delayed');
  await page.getByRole('row', { name: 'tea' }).getByRole('button', { name: 'Cancel' }).click();
  await button(page, 'Destroy 1 message').click();
  await expect(page.getByRole('row', { name: 'tea' })).toHaveCount(0);
  expect((await broker.api('GET', 'delays/%2F')).delays.map((delay) => delay.routing_key)).toEqual(['lunch']);
  await expectAccessible(page);
});

test('a user who may only read is offered no replay and no publish', async ({ page, broker, open }) => {
  await rejected(broker, ['order.new']);
  await broker.addUser('ada', 'management', { read: '^dead$' });
  await open('#/dead-letters/%2F/dead', 'ada');
  await expect(page.getByRole('row', { name: 'billing' })).toBeVisible();
  await expect(page.getByText('This needs write permission')).toBeVisible();
  await expect(page.getByRole('button', { name: 'Replay' })).toHaveCount(0);
  await page.getByRole('link', { name: 'Browse messages' }).click();
  await expect(payload(page)).toHaveText('0');
  await expect(page.getByRole('checkbox').or(button(page, 'Edit and publish'))).toHaveCount(0);
  await page.goto(`${broker.url}#/dead-letters/%2F/billing`);
  await expect(page.getByText('needs read permission on this queue')).toBeVisible();
});
