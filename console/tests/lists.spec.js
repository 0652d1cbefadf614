// What all pages share: selecting rows, paging, names, notices, the navigation, copy buttons and JSON.

import { buffer } from 'node:stream/consumers';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

const button = (scope, name) => scope.getByRole('button', { name, exact: true });
const declare = (broker, names) => broker.api('POST', 'definitions/%2F', { queues: names.map((name) => ({ name })) });
const lengths = async (broker) =>
  Object.fromEntries((await broker.api('GET', 'queues')).map(({ name, messages }) => [name, messages]));

async function fill(channel, queue, count) {
  for (let sent = 0; sent < count; sent++) channel.sendToQueue(queue, Buffer.from('body'));
  await channel.waitForConfirms();
}

test('queues of several pages are selected, exported and deleted after one question', async ({
  page,
  broker,
  open,
}) => {
  const names = Array.from({ length: 101 }, (_, n) => `test.${100 + n}`);
  await declare(broker, [...names, 'test.ü ', 'z']);
  await fill(await broker.channel(), 'test.150', 1001);
  await open('#/queues');
  await page.getByLabel('Select test.100').check();
  await page.getByRole('spinbutton', { name: 'Page' }).fill('99');
  await page.keyboard.press('Enter');
  await expect(page.locator('tbody td:first-child')).toHaveText(['test.200', 'test.ü␣', 'z']);
  await page.getByLabel('Select test.ü␣').check();
  await expect(page.getByText('2 selected')).toBeVisible();
  await expectAccessible(page);
  const [file] = await Promise.all([page.waitForEvent('download'), button(page, 'Export selection').click()]);
  const rows = String(await buffer(await file.createReadStream())).split('\r\n');
  expect(rows.map((row) => row.split(',')[0])).toEqual(['\ufeff"Name"', '"test.100"', '"test.ü "', '']);

  await page.getByLabel('Filter queues').fill('test');
  await expect(page.getByText('102 of 103')).toBeVisible();
  await expect(page.getByText('2 selected')).toBeHidden();
  await page.getByLabel('Select the queues on this page').check();
  await button(page, 'Select all 102').click();
  await expect(page.getByText('102 selected')).toBeVisible();
  await button(page, 'Delete').click();
  await expect(page.getByRole('dialog')).toContainText('102 queues with their bindings and 1,001 messages');
  await expect(button(page, 'Delete 102 queues')).toBeDisabled();
  await page.getByLabel('Type delete to confirm').fill('delete');
  await button(page, 'Delete 102 queues').click();
  await expect(page.getByText('Deleted 102 queues.')).toBeVisible();
  expect(await lengths(broker)).toEqual({ z: 0 });
});

test('a purge of several queues skips what it may not change, and reports failures', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await declare(broker, ['.', 'gone', 'secret', HOSTILE]);
  await channel.assertQueue('limited', { maxLength: 1000, arguments: { 'x-max-length-bytes': 1 << 20 } });
  for (const queue of ['.', 'gone', 'secret', 'limited', HOSTILE]) await fill(channel, queue, 2);
  await broker.addUser('ada', 'management', { read: '^[^s]' });
  await open('#/queues', 'ada');
  await expect(page.getByRole('row', { name: 'limited' })).toContainText(/max length 1,000\s*max size 1 MiB/);
  await page.getByLabel('Select the queues on this page').check();
  await expect(button(page, 'Purge')).toBeVisible();
  await expect(button(page, 'Delete')).toBeHidden();
  await button(page, 'Purge').click();
  const dialog = page.getByRole('dialog');
  await expect(dialog).toContainText('6 ready messages (24 B) in 3 queues');
  await expect(dialog.getByRole('row', { name: 'secret' })).toContainText('you lack read permission');
  await expectAccessible(page);
  await channel.deleteQueue('gone');
  await button(dialog, 'Purge 3 queues').click();
  await expect(dialog.getByRole('alert')).toContainText('Purged 2 of 3 queues.');
  await expect(dialog.getByRole('row', { name: 'gone' })).toContainText('it no longer exists');
  expect(await lengths(broker)).toEqual({ '.': 2, secret: 2, limited: 0, [HOSTILE]: 0 });
});

test('the navigation folds, an error stays on its page, and a frozen server is not live', async ({
  page,
  broker,
  open,
}) => {
  await declare(broker, ['.']);
  await open('#/queues/%2F/.');
  const pages = page.getByRole('navigation', { name: 'Pages' });
  expect(await pages.evaluate((nav) => nav.scrollHeight - nav.clientHeight)).toBe(0);
  await button(page, 'Purge').click();
  await expect(page.getByText('Use menzil ctl instead')).toBeVisible();
  await navigate(page, 'Limits');
  await expect(page.getByText('Use menzil ctl instead')).toBeHidden();
  await button(pages, 'Admin').click();
  await page.reload();
  await expect(pages.getByRole('link', { name: 'Node' })).toBeVisible();
  await expect(pages.getByRole('link', { name: 'Users' })).toBeHidden();

  await expect(button(page, 'Live')).toBeVisible();
  process.kill(broker.pid, 'SIGSTOP');
  await expect(button(page, 'Not responding')).toBeVisible();
  process.kill(broker.pid, 'SIGCONT');
  await expect(button(page, 'Live')).toBeVisible();
});

test('a command in a finding is copied without the clipboard API, as over plain HTTP', async ({
  page,
  broker,
  open,
}) => {
  await page.addInitScript(() => delete Navigator.prototype.clipboard);
  // The fix names this queue, which must not pose as a second command.
  const queue = '`menzil ctl reset`';
  const channel = await broker.channel();
  await channel.assertQueue(queue);
  await channel.bindQueue(queue, 'amq.topic', 'order.created');
  broker.repeat(500, () => channel.publish('amq.topic', 'orders.created', Buffer.from('lost')));
  await open();
  const findings = page.getByRole('region', { name: 'Findings' });
  await expect(findings).toContainText('menzil ctl reset');
  await button(findings, 'Copy the command').click();
  await expect(page.getByText('Copied.')).toBeVisible();
  await expectAccessible(page);
  await navigate(page, 'Queues');
  await page.getByLabel('Filter queues').press('ControlOrMeta+v');
  await expect(page.getByLabel('Filter queues')).toHaveValue(
    /^menzil ctl declare binding source=amq.topic .* routing_key=orders.created$/,
  );
});

test('JSON is coloured, keeps its digits, and has a bounded number of elements', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await channel.assertQueue('inbox');
  const small = `{"id":12345678901234567890.10,"a\\":":${JSON.stringify(HOSTILE)},"ok":[true,null]}`;
  const large = JSON.stringify(Array.from({ length: 20_000 }, (_, n) => ({ n })));
  for (const body of [small, large]) channel.sendToQueue('inbox', Buffer.from(body));
  await channel.waitForConfirms();
  await open('#/queues/%2F/inbox?tab=messages');
  const payload = page.getByRole('group', { name: 'Payload', exact: true });
  await expect(payload.locator('.key')).toHaveText(['"id"', '"a\\":"', '"ok"']);
  await expect(payload.locator('.number')).toHaveText('12345678901234567890.10');
  await expect(payload.locator('.string')).toContainText('<img src=x');
  const colors = await payload.locator('span').evaluateAll((all) => all.map((one) => getComputedStyle(one).color));
  expect(new Set(colors).size).toBe(4);
  await expectAccessible(page);
  await page.getByText('[{"n":0}').click();
  await expect(payload).toContainText('"n": 5000');
  await expect(payload.locator('span')).toHaveCount(4000);
});
