// Moving, copying, exporting and deleting messages, and reading delayed ones.

import { readFileSync } from 'node:fs';
import { expect, expectAccessible, HOSTILE, test } from './fixtures.js';

const button = (within, name) => within.getByRole('button', { name, exact: true });

/** Declares queues with these bodies. Returns a function that reads the bodies of one. */
async function queues(broker, contents, options = {}) {
  const channel = await broker.channel();
  for (const [queue, bodies] of Object.entries(contents)) {
    await channel.assertQueue(queue, options[queue]);
    for (const body of bodies) channel.sendToQueue(queue, Buffer.from(body), { persistent: true });
  }
  await channel.waitForConfirms();
  return async (queue) =>
    (await broker.api('GET', `queues/%2F/${queue}/messages?count=10000`)).map(({ payload }) => payload);
}

const numbers = (length) => Array.from({ length }, (_, number) => String(number));

test('a move takes three clicks from the overview, and can be stopped', async ({ page, broker, open, clicks }) => {
  const bodies = await queues(broker, { old: numbers(20), new: [], small: [] }, { small: { maxLength: 3 } });
  await open('#/');
  await page.getByRole('link', { name: 'old', exact: true }).first().click();
  await button(page, 'Move messages').click();
  await page.keyboard.type('new');
  await expectAccessible(page);
  await button(page, 'Move 20 messages').click();
  const dialog = page.getByRole('dialog');
  await expect(dialog.getByRole('status')).toHaveText('Moved 20 messages to new.');
  expect(await clicks()).toBe(3);
  expect([await bodies('old'), await bodies('new')]).toEqual([[], numbers(20)]);
  expect(await broker.api('GET', 'parameters/shovel')).toEqual([]);

  await dialog.getByRole('link', { name: 'new' }).click();
  await button(page, 'Move messages').click();
  await page.keyboard.type('small\n');
  await expect(dialog.getByRole('status')).toContainText("Stopped. Moved 3 messages to small. Queue 'small' is full");
  await button(dialog, 'Close').click();

  // Each request moves 5 messages, and the second waits until Stop was pressed.
  let release;
  const stopped = new Promise((resolve) => (release = resolve));
  let requests = 0;
  await page.route('**/move', async (route) => {
    const body = route.request().postDataJSON();
    if (!body.dry_run && ++requests === 2) await stopped;
    await route.continue({ postData: { count: 5, ...body } });
  });
  await button(page, 'Move messages').click();
  await page.keyboard.type('old\n');
  await expect(dialog.getByRole('progressbar')).toHaveAttribute('value', '5');
  await expectAccessible(page);
  await button(dialog, 'Stop').click();
  release();
  await expect(dialog.getByRole('status')).toHaveText('Stopped. Moved 10 messages to old.');
  expect(await bodies('new')).toEqual(numbers(20).slice(13));
});

test('the matches of a search are exported, copied and deleted', async ({ page, broker, open }) => {
  const bodies = await queues(broker, { inbox: ['good', `bad ${HOSTILE}`, 'fine', 'bad'], kept: [] });
  await open('#/queues/%2F/inbox?tab=messages&contains=bad');
  const dialog = page.getByRole('dialog');
  await button(page, 'Export…').click();
  const [download] = await Promise.all([page.waitForEvent('download'), button(page, 'Export the matches').click()]);
  const lines = readFileSync(await download.path(), 'utf8')
    .trimEnd()
    .split('\n');
  expect(lines.map((line) => JSON.parse(line).payload)).toEqual([`bad ${HOSTILE}`, 'bad']);
  await expect(dialog.getByRole('status')).toHaveText('Exported 2 messages.');
  await button(dialog, 'Close').click();

  await button(page, 'Copy…').click();
  await page.keyboard.type('kept\n');
  await expect(dialog.getByRole('status')).toHaveText('Copied 2 messages to kept.');
  await button(dialog, 'Close').click();

  await button(page, 'Delete…').click();
  await expect(button(page, 'Delete 2 messages')).toBeVisible();
  await queues(broker, { inbox: ['bad, but later'] });
  await expectAccessible(page);
  await button(page, 'Delete 2 messages').click();
  await expect(dialog.getByRole('status')).toHaveText('Deleted 2 messages.');
  await button(dialog, 'Close').click();
  expect(await bodies('inbox')).toEqual(['good', 'fine', 'bad, but later']);

  await page.getByRole('link', { name: 'Clear the filter' }).click();
  await page.getByRole('link', { name: 'fine' }).click();
  await page.getByLabel('Apply to').selectOption('The message shown');
  await expectAccessible(page);
  await button(page, 'Delete…').click();
  await button(page, 'Delete 1 message').click();
  await expect.poll(() => bodies('inbox')).toEqual(['good', 'bad, but later']);
});

test('a delayed message can be read', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await channel.assertExchange('later', 'fanout', { arguments: { 'x-delayed': true } });
  for (const key of ['tea', 'lunch'])
    channel.publish('later', key, Buffer.from(`time for ${key}`), { headers: { 'x-delay': 36e5 } });
  await channel.waitForConfirms();
  await open('#/delayed');
  await page.getByRole('row', { name: 'lunch' }).getByRole('button', { name: 'View' }).click();
  await expect(page.getByRole('group', { name: 'Payload', exact: true })).toHaveText('time for lunch');
  await expectAccessible(page);
});
