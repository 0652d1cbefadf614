import { expect, expectAccessible, HOSTILE, test } from './fixtures.js';

const figure = (page, label) => page.locator('dl > div', { has: page.getByText(label, { exact: true }) }).locator('dd');
const names = (page) => page.locator('tbody td:first-child');

test('the overview shows the oldest message, and the other pages its age', async ({ page, broker, open, clicks }) => {
  const channel = await broker.channel();
  for (const queue of ['empty', 'new', 'old']) await channel.assertQueue(queue);
  for (const body of ['held', 'waiting']) channel.sendToQueue('old', Buffer.from(body));
  await channel.waitForConfirms();
  await channel.get('old');
  await open();
  await expect(figure(page, 'Oldest message')).toHaveText(/^[1-9]\d* s\s+\(old\)$/);
  expect(await clicks()).toBe(0);
  await expectAccessible(page);

  channel.sendToQueue('new', Buffer.from('later'));
  await page.getByRole('link', { name: 'Oldest message' }).click();
  await expect(figure(page, 'Oldest ready')).toHaveText(/^\d+ s\s+\(unacked: \d+ s\)$/);
  await page.goto(`${broker.url}#/queues/%2F/old?tab=messages`);
  await page.getByRole('list', { name: 'Messages' }).getByRole('link').click();
  await expect(page.locator('dt:has-text("Arrived") + dd')).toHaveText(/^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d$/);

  await page.goto(`${broker.url}#/queues`);
  await page.getByRole('link', { name: 'Oldest', exact: true }).click();
  await expect(names(page)).toHaveText(['old', 'new', 'empty']);
  await expectAccessible(page);
});

test('the page of a queue shows its own findings', async ({ page, broker, open }) => {
  const channel = await broker.channel();
  await channel.assertQueue('other');
  await channel.assertQueue(HOSTILE, { maxLength: 1, overflow: 'reject-publish' });
  broker.repeat(200, () => channel.sendToQueue(HOSTILE, Buffer.from('refused')));
  await open();
  await page.getByRole('link', { name: 'Open queue' }).click();
  await expect(figure(page, 'Oldest ready')).toBeVisible();
  await expect(page.getByRole('region', { name: 'Findings' })).toContainText('reached its length limit');
  await expect(page.getByRole('link', { name: 'Open queue' })).toHaveCount(0);
  await expectAccessible(page);
  await page.goto(`${broker.url}#/queues/%2F/other`);
  await expect(figure(page, 'Oldest ready')).toHaveText('None');
  await expect(page.getByRole('region', { name: 'Findings' })).toHaveCount(0);
});
