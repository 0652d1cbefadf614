// The topic tree, and the panel that publishes and subscribes.

import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

/** MQTT refuses control characters by default, and `#` in a topic name. */
const NAME = HOSTILE.replace('\u0007', '').replace('/?#', '');

const publish = (broker, topic, payload, retain = false) =>
  broker.api('POST', 'mqtt/publish/%2F', { topic, payload, retain });
/** The API path of the subscription that the page polls. */
const polled = async (page) => (await page.waitForRequest(/\/get$/)).url().match(/api\/(.*)\/get$/)[1];
const expectEnded = (broker, path, login) =>
  expect.poll(async () => (await broker.request('POST', `${path}/get`, {}, login)).status).toBe(404);
const rowsOf = (page) => page.getByRole('list', { name: 'Topics' }).getByRole('listitem');

test('the tree starts from retained messages, follows new ones, and publishes', async ({ page, broker, open }) => {
  await publish(broker, NAME, HOSTILE, true);
  await Promise.all(Array.from({ length: 120 }, (_, at) => publish(broker, `rooms/${100 + at}/state`, 'off', true)));
  await open('#/mqtt-topics');
  const rows = rowsOf(page);
  await expect(rows).toHaveText([/<img src=x.*=.*alert\(1\)>"'␇/, /rooms\s+120 topics/]);
  await page.getByRole('button', { name: 'Topics below rooms' }).click();
  await expect(rows).toHaveCount(103);
  await page.getByRole('button', { name: 'Show more' }).click();
  await page.getByRole('button', { name: 'Topics below rooms/219' }).click();
  await rows.getByRole('link', { name: 'state' }).click();
  const selected = page.getByRole('region', { name: 'Selected topic' });
  await expect(selected.locator('pre')).toHaveText('off');
  await publish(broker, 'rooms/219/state', 'on');
  await expect(rows.last()).toHaveText(/state\s*=\s*on/);
  await expect(selected).toContainText(/Earlier values\s*Retained\s*off/);

  await expect(page.getByLabel('Topic', { exact: true })).toHaveValue('rooms/219/state');
  await page.getByLabel('Payload', { exact: true }).fill('dim');
  await page.getByRole('button', { name: 'Add user property' }).click();
  await page.getByLabel('Name of user property 1').fill('by');
  await page.getByLabel('Value of user property 1').fill(NAME);
  await page.getByLabel('Retain').check();
  await page.getByRole('button', { name: 'Publish message' }).click();
  await expect(selected).toContainText(/dim.*Retained\s*Yes.*by\s*<img/s);
  await expect(page.getByRole('table', { name: 'Latest messages' }).locator('tbody tr')).toHaveCount(2);
  await expectAccessible(page);

  await page.getByLabel('Payload', { exact: true }).fill('');
  await page.getByRole('button', { name: 'Publish message' }).click();
  await page.getByRole('button', { name: 'Publish and delete' }).click();
  await expect(rows.nth(1)).toContainText('119 topics');

  await broker.api('DELETE', await polled(page));
  await expect(page.getByText('This page was not subscribed from')).toBeVisible();
  const replaced = await polled(page);
  await page.getByLabel('Topic filter').fill('rooms/200/#');
  await page.getByRole('button', { name: 'Subscribe' }).click();
  await expect(rows).toHaveText([/rooms/, /200/, /state\s*=\s*off/]);
  const last = await polled(page);
  await navigate(page, 'Queues');
  await expectEnded(broker, replaced);
  await expectEnded(broker, last);
});

test('a user sees only permitted topics, and nothing new after a revocation', async ({ page, broker, open }) => {
  const permit = (read) => broker.api('PUT', 'topic-permissions/%2F/ada', { exchange: 'amq.topic', write: '^$', read });
  await broker.addUser('ada', 'management', { configure: '.*', write: '.*', read: '.*' });
  await permit('^own');
  for (const topic of ['own/a', 'secret']) await publish(broker, topic, '1', true);
  await open('#/mqtt-topics', 'ada');
  await expect(page.getByRole('alert')).toContainText("subscribing to '#' is denied");
  await page.getByLabel('Topic filter').fill('own/#');
  await page.keyboard.press('Enter');
  await expect(rowsOf(page)).toHaveText([/own\s+1 topic/]);
  await page.getByLabel('Topic', { exact: true }).fill('own/b');
  await page.getByRole('button', { name: 'Publish message' }).click();
  await expect(page.getByRole('alert')).toContainText('the topic permission write');
  const revoked = await polled(page);
  await permit('^$');
  await expect(page.getByText('Not subscribed, so values are not updated')).toBeVisible();
  await expectEnded(broker, revoked, 'ada:ada');
});
