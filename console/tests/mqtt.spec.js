import { once } from 'node:events';
import { connect } from 'node:net';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

/** MQTT refuses control characters by default, and `#` in a topic name. */
const NAME = HOSTILE.replace('\u0007', '').replace('#', '');

const string = (text) => [0, Buffer.byteLength(text), ...Buffer.from(text)];

/** An MQTT 3.1.1 client with a persistent session. It sends one packet at a time and awaits the reply. */
async function client(broker, id, user = 'guest') {
  const socket = connect(broker.ports.mqtt, '127.0.0.1').on('error', () => {});
  const call = async (first, body) => {
    const length = body.length < 128 ? [body.length] : [(body.length & 127) | 128, body.length >> 7];
    socket.write(Buffer.from([first, ...length, ...body]));
    await once(socket, 'data');
  };
  await call(0x10, [...string('MQTT'), 4, 0xc0, 0, 0, ...[id, user, user].flatMap(string)]);
  return {
    subscribe: (filter) => call(0x82, [0, 1, ...string(filter), 1]),
    publish: (topic, payload, retain = false) =>
      call(retain ? 0x33 : 0x32, [...string(topic), 0, 1, ...Buffer.from(payload)]),
    close: () => once(socket.end(Buffer.from([0xe0, 0])), 'close'),
  };
}

const detail = (page, label) => page.locator(`dt:has-text("${label}") + dd`);

test.use({ settings: 'mqtt_session_messages_max = 3' });

test('an offline session shows its backlog and losses, and is deleted', async ({ page, broker, open }) => {
  await open('#/mqtt-sessions');
  await expect(page.getByText('There are no MQTT sessions.')).toBeVisible();
  const tablet = await client(broker, NAME);
  await tablet.subscribe('alerts/+');
  await tablet.close();
  const sensor = await client(broker, 'sensor');
  for (let number = 0; number < 5; number++) await sensor.publish('alerts/door', 'open');

  await page.getByRole('link', { name: 'sensor' }).click();
  await expect(detail(page, 'Connection').getByRole('link')).toHaveAttribute('href', /^#\/connections\/127/);
  await page.goBack();
  await page.getByLabel('State', { exact: true }).selectOption('offline');
  await expect(page.locator('tbody tr')).toHaveCount(1);
  await expectAccessible(page);
  await page.getByRole('link', { name: '<img' }).click();
  await expect(detail(page, 'Queued')).toHaveText(/^3 /);
  await expect(page.getByText('has dropped 2 messages')).toBeVisible();
  await expect(page.getByRole('cell', { name: 'alerts/+' })).toBeVisible();
  await expect(page.getByRole('cell', { name: 'alerts/door' })).toHaveCount(3);
  await expectAccessible(page);
  await page.getByRole('button', { name: 'View message' }).first().click();
  await expect(page.getByRole('group', { name: 'Payload', exact: true })).toHaveText('open');
  await page.keyboard.press('Escape');

  await page.getByRole('button', { name: 'Delete', exact: true }).click();
  await expect(page.getByRole('dialog')).toContainText('its 1 subscription and 3 messages');
  await page.getByRole('button', { name: 'Delete session' }).click();
  await expect(page.getByRole('heading', { name: 'MQTT sessions' })).toBeVisible();
  expect((await broker.api('GET', 'mqtt/sessions')).map((one) => one.client_id)).toEqual(['sensor']);
});

test('retained topics are paged, filtered, shown and deleted', async ({ page, broker, open }) => {
  const sensor = await client(broker, 'sensor');
  await sensor.publish(NAME, HOSTILE, true);
  await sensor.publish('firmware', [0xff, 0, 0x10], true);
  for (let number = 10; number < 70; number++) await sensor.publish(`rooms/${number}/state`, `v${number}`, true);
  await open('#/retained');
  const [rows, dialog] = [page.locator('tbody tr'), page.getByRole('dialog')];
  await expect(rows).toHaveCount(50);
  await expect(rows.first()).toContainText('<img src=x onerror=alert(1)>"\'␇');
  await expectAccessible(page);

  await page.getByRole('link', { name: 'firmware' }).click();
  await expect(dialog.locator('pre')).toHaveText('ff 00 10');
  await page.keyboard.press('Escape');
  await page.getByRole('link', { name: 'Next' }).click();
  await expect(rows).toHaveCount(12);
  await page.getByRole('link', { name: 'rooms/69/state' }).click();
  await sensor.publish('rooms/69/state', 'on', true);
  await dialog.getByRole('button', { name: 'Refresh' }).click();
  await expect(dialog.locator('pre')).toHaveText('on');
  await dialog.getByLabel('Hex').check();
  await expect(dialog.locator('pre')).toHaveText('6f 6e');
  await expectAccessible(page);
  await page.keyboard.press('Escape');

  await page.getByRole('button', { name: 'Delete rooms/69/state' }).click();
  await dialog.getByRole('button', { name: 'Delete 1 message' }).click();
  await expect(rows).toHaveCount(11);
  await page.getByLabel('Topic filter').fill('rooms/#/state');
  await expect(page.getByText('This is not a topic filter')).toBeVisible();
  await page.getByLabel('Topic filter').fill('rooms');
  await page.getByRole('link', { name: 'Try rooms/#' }).click();
  await page.getByRole('button', { name: 'Delete all matching' }).click();
  await dialog.getByRole('button', { name: 'Delete 59 messages' }).click();
  await expect(page.getByText('Deleted 59 retained messages.')).toBeVisible();
  expect((await broker.api('GET', 'mqtt/retained/%2F/count')).count).toBe(2);
});

test('a monitoring user sees no payloads, and deletes only its own session', async ({ page, broker, open }) => {
  await broker.addUser('ada', 'monitoring');
  await (await client(broker, 'sensor')).publish('door', 'secret', true);
  await client(broker, 'own', 'ada');
  await open('#/retained', 'ada');
  const remove = page.getByRole('button', { name: 'Delete' });
  await expect(page.getByRole('cell', { name: 'no read permission' })).toBeVisible();
  await expect(remove).toHaveCount(0);
  await navigate(page, 'MQTT sessions');
  await page.getByRole('link', { name: 'sensor' }).click();
  await expect(detail(page, 'User')).toHaveText('guest');
  await expect(remove).toHaveCount(0);
  await page.goBack();
  await page.getByRole('link', { name: 'own', exact: true }).click();
  await expect(remove).toBeVisible();
});
