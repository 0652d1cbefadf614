// Shovels, federation and bridges: their list and pages, and their place in Explain, the map and Find.

import { expect, expectAccessible, navigate, test } from './fixtures.js';

const button = (scope, name) => scope.getByRole('button', { name, exact: true });
const table = (page, name) => page.getByRole('table', { name, exact: true });
const link = (scope, name) => scope.getByRole('link', { name, exact: true });
const figure = (page, name) => page.locator(`//dt[normalize-space()="${name}"]/following-sibling::dd[1]`);

test('links: a policymaker adds, pauses, resumes, restarts and deletes a shovel', async ({ page, broker, open }) => {
  await broker.addUser('ada', 'policymaker', { configure: '.*', write: '.*', read: '.*' });
  await open('#/links', 'ada');
  await button(page, 'Add a shovel').click();
  await page.getByLabel('Name', { exact: true }).fill('move');
  await page.getByLabel('Source queue').fill('<b>old</b>');
  await page.getByLabel('Destination queue').fill('new');
  await expectAccessible(page);
  await button(page, 'Add shovel').click();
  await expect(table(page, 'links')).toContainText(/<b>old<\/b>.*new.*running/s);
  await button(page, 'Pause move').click();
  await button(page.getByRole('dialog'), 'Pause').click();
  await expect(table(page, 'links')).toContainText('paused');
  await button(page, 'Resume move').click();
  await button(page, 'Restart move').click();
  await button(page.getByRole('dialog'), 'Restart').click();
  await expect(page.getByText('Restarted move.')).toBeVisible();
  await link(page, 'move').click();
  await expect(table(page, 'history')).toContainText(/running.*paused.*running.*starting/s);
  await button(page, 'Delete').click();
  await expect(page.getByRole('dialog')).toContainText('An auto-delete source queue');
  await expect(page.getByRole('dialog')).toContainText('its source can expire');
  await button(page, 'Delete shovel').click();
  await expect(page.getByText('There are no links.')).toBeVisible();
});

test('links: a finding leads to the failed link, and no page shows its password', async ({ page, broker, open }) => {
  const uri = `amqp://nobody:hush@hush@127.0.0.1:${broker.ports.amqp}`;
  await open('#/links');
  await button(page, 'Add an upstream').click();
  await page.getByLabel('Name', { exact: true }).fill('east');
  await page.getByLabel('URI').fill(uri);
  await button(page, 'Add upstream').click();
  await expect(table(page, 'links')).toContainText(/east.*upstream.*amqp:..127.0.0.1.*unused/s);
  await broker.api('PUT', 'policies/%2F/f', { pattern: '^amq.topic$', definition: { 'federation-upstream': 'east' } });
  await navigate(page, 'Overview');
  await page.getByRole('link', { name: 'Open link' }).click();
  await expect(page.getByRole('heading', { level: 1 })).toHaveText('amq.topic from east');
  await expect(table(page, 'history')).toContainText(/failed.*refused/is);
  await expect(figure(page, 'Lag')).toContainText('Unknown');
  await button(page, 'Restart amq.topic from east').click();
  await button(page.getByRole('dialog'), 'Restart').click();
  await expect(page.getByText('Restarted amq.topic')).toBeVisible();
  await link(page, 'east').click();
  await expect(figure(page, 'uri')).toContainText('amqp://nobody:***@127.0.0.1');
  await button(page, 'Pause east').click();
  await button(page.getByRole('dialog'), 'Pause').click();
  await expect(table(page, 'federation links')).toContainText('paused');
  await expectAccessible(page);
  expect(await page.content()).not.toContain('hush');
  await navigate(page, 'Definitions');
  const buffer = Buffer.from(JSON.stringify({ parameters: [uri] }));
  await page.getByLabel('Definitions file').setInputFiles({ name: 'a.json', mimeType: 'application/json', buffer });
  await expect(page.getByRole('alert')).toContainText('amqp://nobody:***@127.0.0.1');
  await page.getByRole('link', { name: 'Parameters' }).click();
  await expect(table(page, 'virtual host parameters')).toContainText('amqp://nobody:***@127.0.0.1');
  expect(await page.content()).not.toContain('hush');
});

test('links: an upstream set pauses and resumes its links', async ({ page, broker, open }) => {
  await broker.api('PUT', 'parameters/federation-upstream/%2F/east', { value: { uri: 'amqp://', exchange: 'x' } });
  await broker.api('PUT', 'parameters/federation-upstream-set/%2F/sites', { value: [{ upstream: 'east' }] });
  const definition = { 'federation-upstream-set': 'sites' };
  await broker.api('PUT', 'policies/%2F/f', { pattern: '^amq.topic$', definition });
  await open('#/links');
  await button(page, 'Pause sites').click();
  await button(page.getByRole('dialog'), 'Pause').click();
  await expect(table(page, 'links')).toContainText(/amq.topic from east.*paused.*sites.*east.*paused/s);
  await button(page, 'Resume sites').click();
  await expect(table(page, 'links')).not.toContainText('paused');
  await link(page, 'sites').click();
  await expect(table(page, 'federation links')).toContainText('running');
  await button(page, 'Edit').click();
  await page.getByLabel('Members').fill('[{"upstream": "east", "rate-limit": 9}]');
  await button(page, 'Save').click();
  await expect(figure(page, 'Member')).toContainText('"rate-limit":9');
});

test('links: a bridge shows why it fails and its lag, and can be paused', async ({ page, broker, open }) => {
  await broker.stop();
  // Its own MQTT listener refuses the login.
  const login = 'remote_username = "nobody"\nremote_password = "hush"';
  await broker.start(
    `[[mqtt_bridges]]\nname = "up"\naddress = "127.0.0.1:${broker.ports.mqtt}"\ntopic = "t"\n${login}`,
  );
  await open('#/links');
  await expect(table(page, 'links')).toContainText(/Lag.*up.*failed.*check remote_username/s);
  expect(await page.content()).not.toContain('hush');
  await button(page, 'Pause up').click();
  await button(page.getByRole('dialog'), 'Pause').click();
  await expect(table(page, 'links')).toContainText('paused');
});

test('links: Explain, the map and Find lead to a failed shovel, and an edit repairs it', async ({
  page,
  broker,
  open,
}) => {
  const uri = `amqp://guest:guest@127.0.0.1:${broker.ports.amqp}`;
  const channel = await broker.channel();
  await channel.assertQueue('orders');
  await channel.assertQueue('order-log', { arguments: { 'x-queue-type': 'stream' } });
  for (const queue of ['orders', 'order-log']) await channel.bindQueue(queue, 'amq.topic', 'order.#');
  await broker.api('PUT', 'ingest-rules/%2F/r', { collection: 'order_docs', exchange: 'amq.topic' });
  for (let count = 0; count < 500; count++) channel.sendToQueue('orders', Buffer.from('m'));
  await channel.waitForConfirms();
  const value = { 'src-uri': 'amqp://', 'src-queue': 'orders', 'dest-queue': 'b', 'src-prefetch-count': 77 };
  await broker.api('PUT', 'parameters/shovel/%2F/order-feed', { value: { ...value, 'dest-uri': `${uri}/typo` } });

  await open('#/explain?exchange=amq.topic&key=order.new');
  await expect(page.getByRole('status', { name: 'Verdict' })).toContainText(
    /stream order-log.*collection order_docs.*shovel order-feed forwards it from orders to queue b at .*failed/s,
    { useInnerText: true },
  );
  await expectAccessible(page);
  await navigate(page, 'Map');
  await expect(page.getByRole('group', { name: 'link order-feed' })).toContainText(/failed.*to amqp:/s);
  await expect(page.getByRole('group', { name: 'queue order-log' })).toContainText('stream');
  await expect(page.getByRole('group', { name: 'collection order_docs' })).toBeVisible();
  await expectAccessible(page);
  await page.keyboard.press('/');
  await page.getByRole('combobox', { name: 'Name' }).fill('shovels');
  await expect(page.getByRole('listbox').getByRole('option')).toHaveText(['Shovelspage']);
  await page.getByRole('combobox', { name: 'Name' }).fill('order');
  const found = page.getByRole('listbox').getByRole('option');
  await expect(found).toHaveText(['order-logstream', 'ordersqueue', 'order_docscollection', 'order-feedshovel']);
  await found.last().click();

  await expect(figure(page, 'Lag')).toHaveText('500');
  await button(page, 'Edit').click();
  const masked = uri.replace(':guest@', ':***@');
  await expect(page.getByLabel('Destination URI')).toHaveValue(`${masked}/typo`);
  await page.getByLabel('Destination URI').fill(masked);
  await expectAccessible(page);
  await button(page, 'Save').click();
  await expect(figure(page, 'Forwarded')).toHaveText('500');
  await expect(figure(page, 'Last error')).toContainText('typo');
  await expectAccessible(page);
  expect((await broker.api('GET', 'parameters/shovel/%2F/order-feed')).value).toEqual({ ...value, 'dest-uri': uri });
});

test('the question for a shovel with its own queue covers later messages', async ({ page, broker, open }) => {
  const value = {
    'src-uri': 'amqp://',
    'src-exchange': 'amq.fanout',
    'src-exchange-key': 'k',
    'dest-uri': 'amqp://',
    'dest-queue': 'new',
  };
  await broker.api('PUT', 'parameters/shovel/%2F/move', { value });
  await open('#/links/%2F/shovel%3Amove');
  await button(page, 'Delete').click();
  await expect(page.getByRole('dialog')).toContainText('all messages that it holds by then');
});

test('links: an HTTP shovel keeps its secrets when edited, and no page shows them', async ({ page, broker, open }) => {
  await open('#/links');
  await button(page, 'Add a shovel').click();
  await page.getByLabel('Name', { exact: true }).fill('hook');
  await page.getByLabel('Source queue').fill('events');
  await page.getByLabel('Destination URI').fill(`${broker.url}hush`);
  await page.getByLabel('Signature secret').fill('hush-signature');
  await button(page, '+ Add').click();
  await page.getByLabel('Name 1 of Request headers').fill('X-Key');
  await page.getByLabel('Value of X-Key').fill('hush-key');
  await button(page, 'Add shovel').click();
  await link(page, 'hook').click();
  await button(page, 'Edit').click();
  await page.getByLabel('Concurrent requests').fill('4');
  await button(page, '+ Add').click();
  await page.getByLabel('Name 2 of Request headers').fill('X-Site');
  await page.getByLabel('Value of X-Site').fill('north');
  await button(page, 'Save').click();
  await expect(figure(page, 'dest-concurrency')).toHaveText('4');
  expect(await page.content()).not.toContain('hush');
  expect((await broker.api('GET', 'definitions')).parameters[0].value).toMatchObject({
    'dest-uri': `${broker.url}hush`,
    'dest-signature-secret': 'hush-signature',
    'dest-headers': { 'X-Key': 'hush-key', 'X-Site': 'north' },
  });
  await navigate(page, 'Definitions');
  await page.getByRole('link', { name: 'Parameters' }).click();
  await expect(table(page, 'virtual host parameters')).toContainText(`${broker.url}***`);
  expect(await page.content()).not.toContain('hush');
});
