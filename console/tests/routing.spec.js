import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

/** A topic exchange with 31 bindings and a consumer of `order.created`. */
async function shop(broker) {
  const channel = await broker.channel('checkout');
  await channel.assertExchange('orders', 'topic');
  for (const queue of ['billing', 'regional']) await channel.assertQueue(queue);
  await channel.bindQueue('billing', 'orders', 'order.created');
  for (let region = 0; region < 30; region++) await channel.bindQueue('regional', 'orders', `order.*.region${region}`);
  const billed = [];
  await channel.consume('billing', ({ content }) => billed.push(Number(content)), { noAck: true });
  return { channel, billed };
}

const table = (page, name) => page.getByRole('table', { name, exact: true });
const button = (page, name) => page.getByRole('button', { name, exact: true });
const verdict = (page) => page.getByRole('status', { name: 'Verdict' });

test('task 1: why did my message go nowhere', async ({ broker, page, open, clicks }) => {
  const { channel } = await shop(broker);
  broker.repeat(50, () => channel.publish('orders', 'ordr.created', Buffer.from('1')));
  await open();
  await page.getByRole('region', { name: 'Findings' }).getByRole('link', { name: 'Explain' }).click();
  await expect(verdict(page)).toContainText('Reaches no queue');
  await expect(page.getByRole('listitem').filter({ hasText: 'billing' })).toContainText(
    "word 1 is 'ordr', not 'order'",
  );
  expect(await clicks()).toBe(1);
  await expectAccessible(page);
});

test('task 6: which binding matches a key', async ({ broker, page, open, clicks }) => {
  await shop(broker);
  await open();
  await page.keyboard.press('Control+k');
  await page.keyboard.type('orders\n');
  await page.getByLabel('Test a routing key').click();
  await page.keyboard.type('order.paid.region17');
  await expect(verdict(page)).toContainText('Reaches 1 queue');
  await expect(page.getByRole('region', { name: 'Path' })).toContainText('1 of 31 bindings matches');
  await expect(page.getByRole('listitem').filter({ hasText: '✓ Matches' })).toContainText('order.*.region17');
  expect(await clicks()).toBe(1);
  await expectAccessible(page);
});

test('A2: a renamed key is found, captured, bound and replayed', async ({ broker, page, open, clicks }) => {
  const { channel, billed } = await shop(broker);
  const analysed = new Set();
  await channel.assertQueue('analytics');
  await channel.consume('analytics', ({ content }) => analysed.add(Number(content)), { noAck: true });
  await channel.bindQueue('analytics', 'orders', 'order.#');
  let [key, sent] = ['order.created', 0];
  const stop = broker.repeat(50, () => channel.publish('orders', key, Buffer.from(String(sent++))));
  await open();
  await expect(page.getByText('No problems found')).toBeVisible();
  key = 'orders.created';

  await page.getByRole('link', { name: 'Inspect and capture' }).click();
  const keys = table(page, 'Unroutable routing keys');
  await expect(keys).toContainText("word 1 is 'orders', not 'order'");
  await expect(table(page, 'Samples')).toContainText('checkout');
  await expectAccessible(page);
  await button(page, 'Capture').click();
  await expect(page.getByRole('region', { name: 'Capture' })).toContainText(/holds\s+[1-9]\d+ messages/);
  expect(await clicks()).toBe(2);

  await button(keys, 'Bind').click();
  await expect(page.getByRole('dialog').getByRole('listitem')).toHaveText(['analytics', 'billing']);
  await expectAccessible(page);
  await button(page.getByRole('dialog'), 'Bind').click();
  await expect(keys).toContainText('Routes now');
  await button(page, 'Replay').click();
  await expect(page.getByText(/Replayed \d+ messages/)).toBeVisible();
  stop();
  await channel.waitForConfirms();
  const { summary } = await broker.api('GET', 'exchanges/%2F/orders/unroutable');
  expect([summary.captured > 0, summary.capture.messages]).toEqual([true, 0]);
  await expect.poll(() => billed.length).toBe(sent - summary.dropped);
  expect(new Set(billed).size).toBe(billed.length);
  await expect.poll(() => billed.filter((id) => !analysed.has(id))).toEqual([]);

  await button(page, 'Stop capture').click();
  await button(page.getByRole('dialog'), 'Stop capture').click();
  await expect(page.getByRole('region', { name: 'Capture' })).toContainText('Capture is off');
  expect(await broker.api('GET', 'policies')).toEqual([]);
});

test('A5: Explain names a collection, and binds a key to every destination', async ({ broker, page, open }) => {
  const { channel } = await shop(broker);
  await channel.bindQueue('regional', 'orders', 'order.*');
  await broker.api('PUT', 'ingest-rules/%2F/new', { collection: 'new', exchange: 'orders', binding_key: 'orders.*' });
  await broker.api('PUT', 'ingest-rules/%2F/old', { collection: 'old', exchange: 'orders', binding_key: 'order.*' });
  await open('#/explain?exchange=orders&key=orders.created');
  await expect(verdict(page)).toContainText('stored in collection new');
  await expect(verdict(page)).not.toContainText('dropped');
  await button(page.getByRole('listitem').filter({ hasText: 'billing' }), 'Bind this key').click();
  await expect(page.getByRole('dialog')).toContainText('Collection old stores the old key');
  await button(page.getByRole('dialog'), 'Bind').click();
  await expect(verdict(page)).toContainText('Reaches 2 queues');
});

test('an exchange with a hostile name is added, bound, unbound and deleted', async ({ broker, page, open }) => {
  await broker.api('PUT', 'queues/%2F/target', { durable: true });
  await open('#/exchanges');
  await button(page, 'Add an exchange').click();
  await page.getByLabel('Name', { exact: true }).fill(HOSTILE);
  await page.getByRole('dialog').getByLabel('Type').selectOption('headers');
  await button(page, 'Add exchange').click();
  const outgoing = page.getByRole('region', { name: 'Bindings from this exchange' });
  await button(outgoing, 'Add a binding').click();
  await page.getByLabel('To queue').fill('target');
  await page.getByLabel('Routing key', { exact: true }).fill(`${HOSTILE} +~`);
  await button(page, '+ Match mode').click();
  await page.getByLabel('Value of x-match').fill('all');
  await expectAccessible(page);
  await button(page, 'Bind').click();
  await expect(outgoing).toContainText('x-match: all');
  await outgoing.getByRole('button', { name: 'Unbind target' }).click();
  await expect(page.getByRole('dialog')).toContainText('An auto-delete exchange');
  await button(page.getByRole('dialog'), 'Unbind').click();
  await expect(outgoing).toContainText('has no bindings');
  await button(page, 'Delete').click();
  await expect(page.getByRole('dialog')).toContainText('its 0 bindings');
  await button(page, 'Delete exchange').click();
  await expect(table(page, 'exchanges')).toContainText('amq.topic');
  expect((await broker.api('GET', 'exchanges')).map(({ name }) => name)).not.toContain(HOSTILE);
  await expectAccessible(page);
});

test('an explanation with headers is restored from its address', async ({ broker, page, open }) => {
  const { channel } = await shop(broker);
  await channel.bindQueue('billing', 'amq.headers', '', { tenant: 'acme' });
  await open('#/explain');
  await page.getByLabel('Exchange', { exact: true }).fill('amq.header');
  await verdict(page).getByRole('link', { name: 'amq.headers' }).click();
  await expect(page.getByLabel('Exchange', { exact: true })).toHaveValue('amq.headers');
  await button(page, '+ Add').click();
  await page.getByLabel('Name 1 of Headers').fill('tenant');
  await page.getByLabel('Value of tenant').fill('acme');
  await expect(verdict(page)).toContainText('Reaches 1 queue');
  await page.reload();
  await expect(verdict(page)).toContainText('billing');
  await expect(page.getByLabel('Value of tenant')).toHaveValue('acme');
});

test('the map folds queues, focuses, and is a list on a phone', async ({ broker, page, open }) => {
  const { channel } = await shop(broker);
  await channel.assertExchange('dlx', 'fanout');
  await channel.assertQueue('dead');
  await channel.bindQueue('dead', 'dlx', '');
  for (let number = 0; number < 5; number++) {
    await channel.assertQueue(`worker.${number}`, { deadLetterExchange: 'dlx' });
    await channel.bindQueue(`worker.${number}`, 'orders', HOSTILE);
  }
  await open('#/map');
  const map = page.getByRole('region', { name: 'Topology map' });
  await expect(map.getByRole('group')).toHaveCount(6);
  await expectAccessible(page);
  await map.getByRole('link', { name: 'worker.#', exact: true }).click();
  await expect(map.getByRole('group')).toHaveCount(8);
  await page.setViewportSize({ width: 375, height: 700 });
  await expect(table(page, 'Exchanges and queues')).toContainText('dead letters');
  await expectAccessible(page);
  await page.goto(`${broker.url}#/queues/%2F/dead?tab=bindings`);
  await expect(table(page, 'Other sources').getByRole('row').filter({ hasText: 'worker.#' })).toContainText('dlx');
});

test('a user without permissions sees keys, but no samples or actions', async ({ broker, page, open }) => {
  const { channel } = await shop(broker);
  channel.publish('orders', HOSTILE, Buffer.from('secret'));
  await channel.waitForConfirms();
  await broker.addUser('ada', 'management');
  await open('#/', 'ada');
  await navigate(page, 'Unroutable');
  await table(page, 'exchanges').getByRole('link', { name: 'orders' }).click();
  await expect(table(page, 'Unroutable routing keys')).toContainText('<img src=x');
  await expect(page.getByText('Samples need read permission')).toBeVisible();
  await expect(page.getByRole('main').getByRole('button')).toHaveCount(0);
  await page.getByRole('link', { name: 'Open exchange' }).click();
  await expect(table(page, 'bindings')).toContainText('regional');
  await expect(page.getByRole('button', { name: /bind|Delete|Publish/i })).toHaveCount(0);
});

test('the replay of a capture names the target that dropped messages', async ({ broker, page, open }) => {
  const channel = await broker.channel();
  await channel.assertExchange('orders', 'topic');
  await broker.api('PUT', 'exchanges/%2F/orders/capture', {});
  channel.publish('orders', 'key', Buffer.from('1'));
  await channel.waitForConfirms();
  await channel.assertQueue('kept');
  await channel.assertQueue('expiring', { messageTtl: 0 });
  for (const queue of ['kept', 'expiring']) await channel.bindQueue(queue, 'orders', 'key');
  await open('#/unroutable/%2F/orders');
  await button(page, 'Replay').click();
  await expect(page.getByText(/Replayed 1 message.*may have missed a target.*expiring/)).toBeVisible();
});
