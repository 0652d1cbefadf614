import { text } from 'node:stream/consumers';
import { expect, expectAccessible, HOSTILE, test } from './fixtures.js';

async function fill(channel, queue, count) {
  await channel.assertQueue(queue);
  for (let number = 0; number < count; number++) channel.sendToQueue(queue, Buffer.from('message'));
  await channel.waitForConfirms();
}

const names = (page) => page.locator('tbody td:first-child');

test('task 2: the overview names the queue that grows fastest', async ({ page, broker, open, clicks }) => {
  const channel = await broker.channel();
  await fill(channel, 'long', 5000);
  for (const [queue, count] of [
    ['slow', 1],
    ['fast', 10],
  ]) {
    await channel.assertQueue(queue);
    broker.repeat(100, () => Array.from({ length: count }, () => channel.sendToQueue(queue, Buffer.from('message'))));
  }
  await open();
  await expect(names(page.getByRole('table', { name: 'Fastest growing queues' }))).toHaveText(['fast', 'slow']);
  expect(await clicks()).toBe(0);
});

test('the server filters, sorts and pages, and the address holds the view', async ({ page, broker, open, context }) => {
  const queues = Array.from({ length: 130 }, (_, n) => ({
    name: `${n % 2 ? 'odd' : 'even'}.${1000 + n}`,
    vhost: '/',
    durable: true,
  }));
  await broker.api('POST', 'definitions', { queues });
  await fill(await broker.channel(), 'odd.1101', 3);
  await open('#/queues');
  await expect(names(page)).toHaveCount(50);
  await page.getByLabel('Filter queues').fill('odd');
  await expect(page.getByText('65 of 130')).toBeVisible();
  await page.getByRole('link', { name: 'Ready' }).click();
  await expect(names(page).first()).toHaveText('odd.1101');
  await page.getByRole('link', { name: 'Next' }).click();
  await expect(names(page)).toHaveCount(15);
  const other = await context.newPage();
  await other.goto(page.url());
  await expect(names(other)).toHaveText(await names(page).allTextContents());
  await expect(other.getByLabel('Filter queues')).toHaveValue('odd');
  await page.goBack();
  await expect(names(page)).toHaveCount(50);
  await page.getByLabel('Regex').check();
  await page.getByLabel('Filter queues').fill('(');
  await expect(page.getByRole('alert')).toContainText('name: ');
});

test('updates keep focus, selection and the order of rows', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await fill(channel, 'first', 2);
  await fill(channel, 'second', 1);
  await open('#/queues?sort=-messages_ready');
  const link = page.getByRole('link', { name: 'second' });
  await link.focus();
  await link.evaluate((element) => getSelection().selectAllChildren(element));
  await fill(channel, 'second', 41);
  await expect(page.getByRole('row', { name: 'second' })).toContainText('42');
  await expect(names(page)).toHaveText(['first', 'second']);
  await expect(link).toBeFocused();
  expect(await page.evaluate(() => String(getSelection()))).toBe('second');
  await page.getByRole('heading', { name: 'Queues' }).click();
  await expect(names(page)).toHaveText(['second', 'first']);
});

test('purge and delete say what they destroy, and a long queue needs its name', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await fill(channel, 'orders', 1200);
  await open('#/queues/%2F/orders');
  await page.getByRole('button', { name: 'Delete' }).click();
  await expect(page.getByRole('dialog')).toContainText('1,200 messages');
  await expect(page.getByRole('button', { name: 'Delete queue' })).toBeDisabled();
  await expectAccessible(page);
  await page.keyboard.press('Escape');
  await expect(page.getByRole('button', { name: 'Delete' })).toBeFocused();
  await page.getByRole('button', { name: 'Purge' }).click();
  await page.getByLabel('Type orders to confirm').fill('orders');
  expect((await channel.checkQueue('orders')).messageCount).toBe(1200);
  await page.getByRole('button', { name: 'Purge 1,200 messages' }).click();
  await expect(page.getByText('Purged orders')).toBeVisible();
  expect((await channel.checkQueue('orders')).messageCount).toBe(0);
  await page.getByRole('button', { name: 'Delete' }).click();
  await page.getByRole('button', { name: 'Delete queue' }).click();
  await expect(page.getByText('There are no queues')).toBeVisible();
});

test('the end of a slow action does not close a later question', async ({ page, broker, open }) => {
  await fill(await broker.channel(), 'orders', 2);
  let hold;
  const held = new Promise((resolve) => (hold = resolve));
  await open('#/queues/%2F/orders');
  await page.getByRole('button', { name: 'Purge' }).click();
  await expect(page.getByRole('button', { name: 'Purge 2 messages' })).toBeVisible();
  await page.route(/\/orders\//, (route) => (route.request().method() === 'GET' ? route.continue() : hold(route)));
  await page.getByRole('button', { name: 'Purge 2 messages' }).click();
  const purge = await held;
  await page.keyboard.press('Escape');
  await page.getByRole('button', { name: 'Delete' }).click();
  await expect(page.getByRole('button', { name: 'Delete queue' })).toBeVisible();

  await purge.continue();
  await expect(page.getByText('Purged orders')).toBeVisible();
  await page.getByRole('button', { name: 'Delete queue' }).click();
  await expect(page.getByText('There are no queues')).toBeVisible();
});

test('a queue named "." cannot make a purge delete another queue', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await fill(channel, '.', 1);
  await fill(channel, 'contents', 1);
  await open('#/queues/%2F/.');
  await page.getByRole('button', { name: 'Purge' }).click();
  await expect(page.getByText('Use menzil ctl instead')).toBeVisible();
  expect((await channel.checkQueue('contents')).messageCount).toBe(1);
});

test('a refused queue keeps its form, and a hostile name stays text', async ({ page, broker, open }) => {
  await open('#/queues');
  await page.getByRole('button', { name: 'Add a queue' }).click();
  await page.getByLabel('Name', { exact: true }).fill(HOSTILE);
  await page.getByRole('button', { name: 'Message TTL' }).click();
  await page.keyboard.type('-5');
  await page.keyboard.press('Escape');
  await expect(page.getByRole('alert')).toContainText('Escape again');
  await page.keyboard.press('Enter');
  await expect(page.locator('form').getByRole('alert')).toContainText('x-message-ttl');
  await expectAccessible(page);
  await page.getByLabel('Value of x-message-ttl').fill('60000');
  await page.keyboard.press('Enter');
  await expect(page.getByRole('heading', { level: 1 })).toHaveText(`<img src=x onerror=alert(1)>"'␇‹U+202E›גבא/?#%`);
  expect((await broker.api('GET', `queues/%2F/${encodeURIComponent(HOSTILE)}`)).arguments['x-message-ttl']).toBe(60000);
});

test('exported CSV has every page, and no cell starts a formula', async ({ page, broker, open }) => {
  const hostile = ['=1+1', '+1', '-1', '@SUM(A1)', ' =1', '\t=1', 'a;=1', '"=1'];
  const all = [...hostile, ...Array.from({ length: 600 }, (_, n) => `q${n}`)];
  await broker.api('POST', 'definitions', { queues: all.map((name) => ({ name, vhost: '/', durable: true })) });
  await open('#/queues');
  const download = page.waitForEvent('download');
  await page.getByRole('button', { name: 'Export CSV' }).click();
  const rows = (await text(await (await download).createReadStream())).trimEnd().split('\r\n');
  expect(rows).toHaveLength(1 + all.length);
  expect(rows.filter((row) => /(^|[;\t])[\s"]*[=+\-@]/.test(row))).toEqual([]);
  expect(rows).toContainEqual(expect.stringMatching(/^"'=1\+1","\/","classic",0,/));
});

test('a user is offered exactly what the permissions allow', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  for (const queue of ['readable', 'configurable']) await fill(channel, queue, 1);
  await broker.addUser('ada', 'management', { read: '^readable$', configure: '^configurable$' });
  await open('#/queues/%2F/readable', 'ada');
  const actions = page.locator('main header').getByRole('button');
  await expect(actions).toHaveText(['Purge']);
  await expect(page.getByRole('link', { name: 'Messages' })).toBeVisible();
  await page.goto(`${broker.url}#/queues/%2F/configurable`);
  await expect(actions).toHaveText(['Pause deliveries', 'Delete']);
  await expect(page.getByRole('link', { name: 'Messages' })).toHaveCount(0);
  for (const [method, path] of [
    ['DELETE', 'readable'],
    ['DELETE', 'configurable/contents'],
    ['GET', 'configurable/messages'],
  ]) {
    expect((await broker.request(method, `queues/%2F/${path}`, undefined, 'ada:ada')).ok).toBe(false);
  }
  await expect(page.getByRole('link', { name: 'Users' })).toHaveCount(0);
  await broker.api('PATCH', 'users/ada', { tags: 'administrator' });
  await expect(page.getByRole('link', { name: 'Users' })).toBeVisible();
});

test('a stream shows its lag, and its messages by offset and time', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await channel.assertQueue('events', { arguments: { 'x-queue-type': 'stream' } });
  for (let number = 0; number < 60; number++) channel.sendToQueue('events', Buffer.from(`event ${number}`));
  await channel.waitForConfirms();
  await channel.prefetch(10);
  await channel.consume('events', () => {}, { consumerTag: 'slow', arguments: { 'x-stream-offset': 'first' } });
  await open('#/queues/%2F/events?tab=consumers');
  await expect(page.getByRole('row', { name: /slow/ }).getByRole('cell').last()).toHaveText('50');
  await expect(page.getByRole('button', { name: 'Purge' })).toHaveCount(0);
  await expectAccessible(page);
  await page.getByRole('link', { name: 'Messages', exact: true }).click();
  await page.getByRole('link', { name: 'Next' }).click();
  await expect(names(page).first()).toHaveText('25');
  await page.getByLabel('From offset').fill('57');
  await page.keyboard.press('Enter');
  await expect(names(page)).toHaveText(['57', '58', '59']);
  await expectAccessible(page);
  await page.getByLabel('From time').fill('2099-01-01T00:00');
  await expect(page.getByText('no messages from here on')).toBeVisible();
  await page.getByLabel('From time').fill('2001-01-01T00:00');
  await page.getByRole('button', { name: 'Show offset 7' }).click();
  await expect(page.getByRole('dialog')).toContainText('event 7');
});

const figure = (page, label) => page.locator(`dt:text-is("${label}") + dd`);

test('A8: the largest lag includes a consumer that has stopped', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await channel.assertQueue('events', { arguments: { 'x-queue-type': 'stream' } });
  await open('#/queues/%2F/events');
  for (let number = 0; number < 60; number++) channel.sendToQueue('events', Buffer.from('event'));
  await channel.waitForConfirms();
  await broker.api('PUT', 'queues/%2F/events/stream/offsets/stopped', { offset: 9 });
  await expect(figure(page, 'Largest lag')).toHaveText('50');
});

test.describe(() => {
  test.use({ settings: 'history_bytes_max = 0' });

  test('a rate that is not measured is unknown', async ({ page, broker, open }) => {
    const channel = await broker.channel();
    await channel.assertQueue('jobs');
    channel.sendToQueue('jobs', Buffer.from('job'));
    await open('#/queues/%2F/jobs');
    await expect(figure(page, 'Incoming')).toHaveText('Unknown');
    await expect(figure(page, 'Growth')).toHaveText('Unknown');
  });
});

const ordersIn = async (channel) => (await channel.checkQueue('orders')).messageCount;

test('a purge keeps the messages that arrive or are requeued during its question', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await fill(channel, 'orders', 2);
  const held = await channel.get('orders');
  await open('#/queues/%2F/orders');
  await page.getByRole('button', { name: 'Purge' }).click();
  const purge = page.getByRole('button', { name: 'Purge 1 message' });
  await expect(purge).toBeVisible();
  channel.nack(held);
  await fill(channel, 'orders', 3);
  await expect.poll(() => ordersIn(channel)).toBe(5);
  await purge.click();
  await expect(page.getByText('Purged orders')).toBeVisible();
  expect(await ordersIn(channel)).toBe(4);
});

test('deleting a queue asks again if it has grown', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await fill(channel, 'orders', 1);
  await open('#/queues/%2F/orders');
  await page.getByRole('button', { name: 'Delete' }).click();
  await expect(page.getByRole('dialog')).toContainText('1 message');
  await fill(channel, 'orders', 3);
  await expect.poll(() => ordersIn(channel)).toBe(4);
  await page.getByRole('button', { name: 'Delete queue' }).click();
  await expect(page.getByRole('dialog')).toContainText('from 1 to 4');
  expect(await ordersIn(channel)).toBe(4);
  await page.getByLabel('Type delete to confirm').fill('delete');
  await page.getByRole('button', { name: 'Delete all' }).click();
  await expect(page.getByText('There are no queues')).toBeVisible();
});

test('a queue shows the control that limits it, and a pause warns of its TTL', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  const definition = { 'max-unacked': 1, 'delivery-rate': '50/s', 'message-ttl': 3600000 };
  await broker.api('PUT', 'policies/%2F/mail', { pattern: 'emails', definition });
  await fill(channel, 'emails', 5);
  await channel.consume('emails', () => {});
  await open('#/queues/%2F/emails');
  await expect(page.getByText('limited by max-unacked')).toBeVisible();
  await page.getByRole('button', { name: 'Pause deliveries' }).click();
  await expect(page.getByRole('dialog')).toContainText('TTL ends during the pause are discarded');
  await page.getByRole('button', { name: 'Pause queue' }).click();
  await expect(page.locator('.badge', { hasText: /^paused$/ })).toBeVisible();
  await page.getByRole('button', { name: 'Resume deliveries' }).click();
  await expect(page.getByText('limited by max-unacked')).toBeVisible();
});
