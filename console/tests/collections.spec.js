import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

test.use({ settings: 'ingest = "sensors/#:readings"' });

const READINGS = '#/collections/%2F/readings';

/** Publishes each payload at QoS 1. Strings are sent as they are. */
function publish(broker, topic, payloads) {
  const lines = payloads.map((one) => `${typeof one === 'string' ? one : JSON.stringify(one)}\n`);
  const options = ['-p', broker.ports.mqtt, '-u', 'guest', '-P', 'guest', '-q', 1, '-t', topic];
  if (lines.length > 1) execFileSync('mosquitto_pub', [...options, '-l'], { input: lines.join('') });
  else execFileSync('mosquitto_pub', [...options, '-s'], { input: lines[0] });
}

const numbered = (length) => Array.from({ length }, (_, n) => ({ n, temp: n - 20, door: { open: n % 2 === 1 } }));
const button = (page, name) => page.getByRole('button', { name, exact: true });
const cells = (page, title, table = 'Results') =>
  page.getByRole('table', { name: table }).locator(`td[data-label="${title}"]`);
const summary = (page) => page.getByRole('main').getByRole('status');
const tab = (page, name) => page.getByRole('navigation', { name: 'Sections' }).getByRole('link', { name }).click();

async function run(page, label, query) {
  await page.getByLabel(label, { exact: true }).fill(query);
  await page.keyboard.press('Control+Enter');
}

test('a filter is counted, paged and kept in the address, and runs only when asked', async ({ page, broker, open }) => {
  publish(broker, 'sensors/a', numbered(120));
  await open();
  await navigate(page, 'Collections');
  await expect(cells(page, 'Documents', 'collections')).toHaveText(['120']);
  await page.getByRole('link', { name: 'readings' }).click();
  await expect(summary(page)).toHaveText('1–50 of 120 matches');
  await expect(page.getByRole('columnheader')).toHaveText(['Received', 'Topic', 'n', 'temp', 'door.open', 'Actions']);
  await button(page, '1 day').click();
  await run(page, 'Filter', '{"door.open": true}');
  await expect(summary(page)).toHaveText('1–50 of 60 matches');
  await expect(cells(page, 'n').first()).toHaveText('119');
  await expect(page.locator('[aria-busy=true]')).toHaveCount(0);

  const queries = [];
  page.on('request', (request) => request.method() === 'POST' && queries.push(request.url().split('/').at(-1)));
  publish(broker, 'sensors/b', [{ n: 1000, door: { open: true } }]);
  await expect(page.locator('dt:has-text("Documents") + dd')).toHaveText('121');
  await page.getByRole('link', { name: 'Next' }).click();
  const rest = ['19', '17', '15', '13', '11', '9', '7', '5', '3', '1'];
  await expect(cells(page, 'n')).toHaveText(rest);
  expect(queries).toEqual(['find']);
  await page.reload();
  await expect(page.getByLabel('Filter', { exact: true })).toHaveValue('{"door.open": true}');
  await expect(cells(page, 'n')).toHaveText(rest);
  await button(page, 'Run').click();
  await expect(summary(page)).toHaveText('1–50 of 61 matches');
  await expect(cells(page, 'n').first()).toHaveText('1000');
  for (let steps = 0; steps < 2; steps++) await page.goBack();
  await expect(summary(page)).toHaveText('1–50 of 121 matches');
});

test('the chart follows the filter and the time range, and ignores what is not a number', async ({
  page,
  broker,
  open,
}) => {
  publish(broker, 'sensors/a', [{ temp: -18 }, { temp: 0 }, { temp: 'broken' }, { other: 1 }]);
  publish(broker, 'sensors/b', [{ temp: 99 }]);
  await open(`${READINGS}?range=30d`);
  await run(page, 'Filter', '{"_topic": "sensors/a"}');
  await expect(summary(page)).toHaveText('4 matches');
  await button(page, 'Show table').click();
  // The documents can be on both sides of a bin's edge.
  const numbers = async (title) =>
    (await cells(page, title, 'Over time').allInnerTexts()).filter((text) => text !== '–').map(Number);
  await expect.poll(async () => (await numbers('Documents')).reduce((sum, one) => sum + one, 0)).toBe(4);
  await page.getByLabel('Value to chart').selectOption('temp');
  await expect.poll(async () => Math.min(...(await numbers('Minimum')))).toBe(-18);
  expect(Math.max(...(await numbers('Maximum')))).toBe(0);
  expect([[-9], [0, -18]]).toContainEqual(await numbers('Average'));

  await page.clock.setFixedTime(Date.now() + 7_200_000);
  await button(page, '1 h').click();
  await expect(page.getByText('No documents match in this time range')).toBeVisible();
  await page.getByRole('link', { name: 'Search the whole collection' }).click();
  await expect(summary(page)).toHaveText('4 matches');
});

test('pipelines and SQL return rows, and wrong queries their errors', async ({ page, broker, open }) => {
  publish(broker, 'sensors/a', numbered(1100));
  await open(READINGS);
  await run(page, 'Filter', '{temp: }');
  await expect(page.getByRole('alert')).toContainText('The filter is not valid JSON');
  const filter = { temp: { $near: 1 } };
  const { reason } = await (await broker.request('POST', 'collections/%2F/readings/find', { filter })).json();
  await run(page, 'Filter', JSON.stringify(filter));
  await expect(page.getByRole('alert')).toHaveText(reason);
  await expect(page.getByRole('table')).toHaveCount(0);

  for (const name of ['Aggregate', 'SQL']) {
    await tab(page, name);
    await expect(page.getByRole('table')).toHaveCount(0);
    await button(page, 'Run').click();
    await expect(cells(page, 'documents')).toHaveText(['1100']);
    await expectAccessible(page);
  }
  await run(page, 'SQL', "SELECT doc ->> 'n' AS n, 9007199254740993 AS n FROM readings ORDER BY id LIMIT 51");
  await page.getByRole('link', { name: 'Next' }).click();
  await expect(page.getByRole('cell')).toHaveText(['50', '9007199254740993', 'View']);
  await run(page, 'SQL', 'SELECT * FROM nothing');
  await expect(page.getByRole('alert')).toContainText('nothing');
  await tab(page, 'Aggregate');
  await run(page, 'Pipeline', '[]');
  await expect(page.getByText('Only the first 1,000 rows')).toBeVisible();
  await run(page, 'Pipeline', '[{"$lookup": {}}]');
  await expect(page.getByRole('alert')).toContainText('$lookup');
});

test('hostile, wide and large documents are shown as text', async ({ page, broker, open }) => {
  const wide = Object.fromEntries(Array.from({ length: 5000 }, (_, n) => [`field${n}`, n]));
  // A column's title shows only the end of a long name.
  const key = `${HOSTILE}<img src=x>`;
  const odd = `{"__proto__":{"x":1},"a.b":"5","":"],\\"","big":9007199254740993,${JSON.stringify(key)}:"\\u202e"}`;
  for (const payload of [{ ...wide, long: 'w'.repeat(1 << 20) }, odd, odd]) publish(broker, 'sensors/a', [payload]);
  await open(READINGS);
  await expect(summary(page)).toHaveText('3 matches');
  await expect(page.getByRole('columnheader')).toHaveCount(19);
  await expect(page.getByRole('columnheader')).toContainText(['__proto__.x', '"a.b"', '""', 'big', '<img']);
  const values = ['sensors/a', '1', '"5"', '],"', '9007199254740993', '‹U+202E›'];
  await expect(page.locator('tbody tr').first().locator('bdi')).toHaveText(values);
  await expect(cells(page, 'Topic').last()).toHaveText('sensors/a');
  for (const width of [375, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    await expectAccessible(page);
    expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBe(width);
  }
  await button(page, 'View document 1').click();
  await expect(page.getByLabel('JSON')).toContainText('"big": 9007199254740993');
  await expectAccessible(page);
  await page.keyboard.press('Escape');
  await button(page, 'View document 3').click();
  await expect(page.getByText('Only the start is shown')).toBeVisible();
  await page.keyboard.press('Escape');
  await run(page, 'Filter', '{"big": 9007199254740993}');
  await expect(summary(page)).toHaveText('2 matches');
});

test('a page of very large documents ends early, and the next continues', async ({ page, broker, open }) => {
  for (const n of [1, 2, 3]) publish(broker, 'sensors/a', [{ n, text: 'w'.repeat(8 << 20) }]);
  await open(READINGS);
  await expect(cells(page, 'n')).toHaveText(['3', '2']);
  await page.getByRole('link', { name: 'Next' }).click();
  await expect(cells(page, 'n')).toHaveText(['1']);
});

test('a rule is added, edited and deleted, and then its index and collection', async ({ page, broker, open }) => {
  const dialog = page.getByRole('dialog').last();
  await open('#/collections');
  await expect(page.getByRole('row', { name: 'sensors/#' })).toContainText('From the settings');
  await button(page, 'Add a rule').click();
  await dialog.getByLabel('An exchange').check();
  await dialog.getByLabel('Exchange', { exact: true }).fill('amq.direct');
  await dialog.getByLabel('Binding key').fill('paid');
  for (const [name, error] of [
    ['my orders', 'is not a valid collection name'],
    ['readings', 'A rule named readings exists'],
  ]) {
    await dialog.getByLabel('Collection').fill(name);
    await button(page, 'Add rule').click();
    await expect(dialog.getByRole('alert')).toContainText(error);
  }
  await expectAccessible(page);
  await dialog.getByLabel('Collection').fill('orders');
  await button(page, 'Add rule').click();
  await expect(button(page, 'Edit orders')).toBeVisible();
  await expect(button(page, 'Edit readings')).toHaveCount(0);
  const channel = await broker.channel();
  for (const id of [1, 2, 3]) channel.publish('amq.direct', 'paid', Buffer.from(`{"order": {"id": ${id}}}`));
  await channel.waitForConfirms();
  await page.getByRole('link', { name: 'orders' }).click();
  await expect(cells(page, 'Routing key')).toHaveText(['paid', 'paid', 'paid']);

  await tab(page, 'Indexes');
  const indexes = async () => (await broker.api('GET', 'collections/%2F?name=orders&page=1')).items[0].indexes;
  await page.getByLabel('Field').fill('order..id');
  await button(page, 'Add index').click();
  await expect(page.getByRole('alert')).toContainText('order..id');
  await page.getByLabel('Field').fill('order.id');
  await button(page, 'Add index').click();
  await button(page, 'Delete order.id').click();
  expect(await indexes()).toEqual(['order.id']);
  await button(page, 'Delete index').click();
  await expect.poll(indexes).toEqual([]);

  await button(page, 'Delete').click();
  await expect(page.getByText('Delete its rules first')).toBeVisible();
  await button(page, 'Edit orders').click();
  await dialog.getByLabel('Max documents').fill('10');
  await dialog.getByLabel('Overflow').selectOption('drop');
  await button(page, 'Save rule').click();
  await expect(dialog).toContainText('It has 3 documents, and will keep at most 10 documents');
  await button(page, 'Apply the limits').click();
  await expect(page.getByRole('dialog')).toHaveCount(0);
  expect(await broker.api('GET', 'ingest-rules/%2F/orders')).toEqual({
    ...{ vhost: '/', name: 'orders', collection: 'orders', from_settings: false },
    ...{ exchange: 'amq.direct', binding_key: 'paid', max_documents: 10, overflow: 'drop' },
  });
  await button(page, 'Delete orders').click();
  await button(page, 'Delete rule').click();
  await expect(page.getByText('This collection has no rules')).toBeVisible();
  await button(page, 'Delete').click();
  await expect(dialog).toContainText('3 documents');
  await button(page, 'Delete collection').click();
  await expect(cells(page, 'Name', 'collections')).toHaveText(['readings']);
});

test('a failing sink is reported with its backlog, and a query shows the 503', async ({ page, broker, open }) => {
  const database = createServer((socket) => socket.destroy()).unref();
  await once(database.listen(0, '127.0.0.1'), 'listening');
  await broker.stop();
  await broker.start(
    `ingest = "#:readings"\ningest_url = "postgres://menzil@127.0.0.1:${database.address().port}/menzil"`,
  );
  publish(broker, 'sensors/a', numbered(3));
  await open('#/collections');
  await expect(cells(page, 'Backlog', 'collections')).toHaveText(['3']);
  await expect(cells(page, 'Documents', 'collections')).toHaveText(['Unknown']);
  await navigate(page, 'Overview');
  const answer = page.waitForResponse(/find$/);
  await page.getByRole('link', { name: 'Open collection' }).click();
  expect((await answer).status()).toBe(503);
  await expect(page.getByRole('alert')).toContainText(['The sink is failing', /\b3 /]);
  await expectAccessible(page);
  database.close();
});

test('a user is offered only what its permissions allow', async ({ page, broker, open }) => {
  for (const collection of ['own', 'secret']) {
    await broker.api('PUT', `ingest-rules/%2F/${collection}`, { collection, topic: collection });
  }
  await broker.addUser('ada', 'policymaker', { configure: '^own$', read: '^(own|readings)$' });
  await open('#/collections', 'ada');
  await expect(cells(page, 'Name', 'collections')).toHaveText(['own', 'readings']);
  await expect(page.getByRole('button', { name: /^Edit/ })).toHaveAccessibleName('Edit own');
  await page.goto(`${broker.url}#/collections/%2F/own?tab=indexes`);
  await expect(page.getByRole('main').getByRole('button')).toHaveText(['Add a rule', 'Delete', 'Add index']);
  await page.goto(`${broker.url}${READINGS}?tab=indexes`);
  await expect(page.getByRole('heading', { name: 'readings' })).toBeVisible();
  await expect(page.getByRole('table', { name: 'Indexes' })).toBeVisible();
  await expect(page.getByRole('main').getByRole('button')).toHaveCount(0);
  await page.goto(`${broker.url}#/collections/%2F/secret`);
  await expect(page.getByRole('alert')).toContainText('no read permission');
});

test('a suspended rule shows the permission that its creator has lost', async ({ broker, page, open }) => {
  await broker.addUser('ada', 'policymaker', { configure: '.*', read: '.*' });
  const rule = { vhost: '/', name: 'own', collection: 'own', topic: 'own', created_by: 'ada' };
  await broker.api('POST', 'definitions', { ingest_rules: [rule] });
  await broker.api('PUT', 'permissions/%2F/ada', { configure: '', write: '', read: '.*' });
  await open('#/collections');
  await expect(page.getByRole('table', { name: 'ingest rules' })).toContainText("no configure permission on 'own'");
});

test('the whole result of a filter, a pipeline or SQL is exported', async ({ page, broker, open }) => {
  publish(broker, 'sensors/a', [...numbered(60), '{"n": 9007199254740993, "temp": "=ısı"}']);
  async function exported(format) {
    const [file] = await Promise.all([page.waitForEvent('download'), button(page, `Export ${format}`).click()]);
    return readFileSync(await file.path(), 'utf8');
  }
  await open(READINGS);
  await expect(summary(page)).toHaveText('1–50 of 61 matches');
  const json = await exported('JSON');
  expect([JSON.parse(json).length, json.includes('9007199254740993')]).toEqual([61, true]);
  const lines = (await exported('CSV')).trimEnd().split('\r\n');
  expect(lines).toHaveLength(62);
  expect(lines[0]).toMatch(/^\ufeff.*"door.open"/);
  expect(lines[1]).toContain(`"9007199254740993","'=ısı"`);
  expect(lines[61]).toContain('0,-20');
  await tab(page, 'SQL');
  await run(page, 'SQL', 'SELECT topic, count(*) AS n FROM readings');
  await expect(summary(page)).toHaveText('1 row');
  expect(await exported('CSV')).toBe('\ufeff"topic","n"\r\n"sensors/a",61\r\n');
  await page.goto(`${broker.url}${READINGS}?tab=pipeline&q=${encodeURIComponent('[{"$count": "n"}]')}`);
  await expect(page.getByLabel('Pipeline', { exact: true })).toBeVisible();
  expect(JSON.parse(await exported('JSON'))).toEqual([{ n: 61 }]);
});
