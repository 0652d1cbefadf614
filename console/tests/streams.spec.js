import { expect, expectAccessible, HOSTILE, test } from './fixtures.js';

const figure = (page, label) => page.locator('dt', { hasText: new RegExp(`^${label}$`) }).locator('+ dd');
const offsets = (page) => page.getByRole('button', { name: /^Show offset/ });

async function streamOf(broker, length) {
  const channel = await broker.channel();
  await channel.assertQueue('events', { arguments: { 'x-queue-type': 'stream' } });
  for (let number = 0; number < length; number++) channel.sendToQueue('events', Buffer.from(`event ${number}`));
  await channel.waitForConfirms();
  return channel;
}

test("O4: a stream is not queued, and a stopped consumer's lag takes one click", async ({
  page,
  broker,
  open,
  clicks,
}) => {
  const channel = await streamOf(broker, 60);
  await channel.assertQueue('jobs');
  channel.sendToQueue('jobs', Buffer.from('job'));
  await channel.waitForConfirms();
  await broker.api('PUT', `queues/%2F/events/stream/offsets/${encodeURIComponent(HOSTILE)}`, { offset: 58 });
  await broker.api('PUT', 'queues/%2F/events/stream/offsets/billing', { offset: 9 });
  await broker.api('POST', 'queues/%2F/events/stream/truncate', { before: 15 });
  await open();
  await expect(page.getByRole('table', { name: 'Longest queues' })).toContainText('jobs');
  await expect(page.getByRole('link', { name: 'events' })).toHaveCount(0);
  await expect(figure(page, 'Queued').locator('strong')).toHaveText('1');
  await expectAccessible(page);
  await page.getByRole('link', { name: '45 retained in streams' }).click();
  const cells = page.getByRole('table', { name: 'stored offsets' }).getByRole('row').nth(1).getByRole('cell');
  await expect(cells).toHaveText(['billing', 'events', 'Stopped', '15', '45', /./, '5']);
  expect(await clicks()).toBe(1);
  await expectAccessible(page);
  await cells.getByRole('link', { name: 'events' }).click();
  await expect(figure(page, 'Largest lag')).toHaveText('45');
});

test('O4: a reset says what it skips or repeats, and needs read permission', async ({ page, broker, open }) => {
  const channel = await streamOf(broker, 60);
  await broker.api('PUT', 'queues/%2F/events/stream/offsets/billing', { offset: 9 });
  await open('#/queues/%2F/events?tab=consumers');
  await page.getByRole('button', { name: 'Reset the offset of billing' }).click();
  const dialog = page.getByRole('dialog');
  await expect(dialog).toContainText('repeats 10 messages');
  await channel.prefetch(1);
  await channel.consume('events', () => {}, { arguments: { 'x-stream-consumer-name': 'billing' } });
  await dialog.getByLabel('Resume at').selectOption('An offset');
  await dialog.getByLabel('Offset', { exact: true }).fill('61');
  await expect(dialog).toContainText('the stream ends at offset 60');
  await expect(dialog.getByRole('button', { name: 'Reset offset' })).toBeDisabled();
  await dialog.getByLabel('Offset', { exact: true }).fill('40');
  await expect(dialog).toContainText(/skips 30 messages.*is connected/s);
  await expectAccessible(page);
  await dialog.getByRole('button', { name: 'Reset offset' }).click();
  await expect(page.getByRole('table', { name: 'stored offsets' })).toContainText(/Connected\s*40\s*20/);
  await broker.api('PUT', 'permissions/%2F/guest', { configure: '.*', write: '.*', read: '^$' });
  await expect(page.getByRole('button', { name: /^Reset the offset/ })).toHaveCount(0);
});

test('O4: a stream is searched and followed', async ({ page, broker, open }) => {
  const channel = await streamOf(broker, 12_000);
  await open('#/queues/%2F/events?tab=messages');
  await page.getByLabel('Payload text').fill('1999');
  await expect(page.getByText('1 match in 10,000 scanned; 2,000 to go')).toBeVisible();
  await page.getByRole('button', { name: 'Continue scanning' }).click();
  await expect(offsets(page)).toHaveText(['1999', '11999']);
  await expectAccessible(page);
  await page.getByLabel('Live tail').check();
  await expect(offsets(page)).toHaveText(['11999']);
  for (const body of ['other', `1999 ${HOSTILE}`]) channel.sendToQueue('events', Buffer.from(body));
  await expect(offsets(page)).toHaveText(['12001', '11999']);
  await expectAccessible(page);
});
