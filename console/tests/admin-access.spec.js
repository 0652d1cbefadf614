// Users, permissions, virtual hosts and limits.

import amqp from 'amqplib';
import { expect, expectAccessible, navigate, test } from './fixtures.js';

const button = (scope, name) => scope.getByRole('button', { name, exact: true });

async function connect(broker, login, vhost = '%2F') {
  const connection = await amqp.connect(`amqp://${login}@127.0.0.1:${broker.ports.amqp}/${vhost}`);
  return connection.on('error', () => {});
}

/** Checks the open dialog's accessibility, submits it and waits until it has closed. */
async function submit(page, action) {
  await expect(page.getByRole('dialog')).toBeVisible();
  await expectAccessible(page);
  await button(page.getByRole('dialog'), action).click();
  await expect(page.getByRole('dialog')).toBeHidden();
}

async function expectReadsOnlyOrders(broker) {
  const connection = await connect(broker, 'ada:s3cret');
  const attempt = async (action) => action((await connection.createChannel()).on('error', () => {}));
  expect(await attempt((channel) => channel.get('orders.eu'))).toBe(false);
  await expect(attempt((channel) => channel.get('billing'))).rejects.toThrow('403');
  await expect(attempt((channel) => channel.deleteQueue('orders.eu'))).rejects.toThrow('403');
}

const declare = (broker) =>
  broker.api('POST', 'definitions/%2F', { queues: [{ name: 'orders.eu' }, { name: 'billing' }] });

test('task 5: add a user with limited rights', async ({ page, broker, open, clicks }) => {
  await declare(broker);
  await open();
  await navigate(page, 'Users');
  await button(page, 'Add a user').click();
  await page.getByLabel('Username').fill('ada');
  await page.getByLabel('Password', { exact: true }).fill('s3cret');
  await page.getByLabel('Repeat password').fill('s3cret');
  await page.getByLabel('Read regexp').fill('^orders\\.');
  await expect(page.getByText('Matches 1 queue: orders.eu')).toBeVisible();
  await submit(page, 'Add user');
  await expect(page.getByRole('row', { name: '^orders\\.' })).toBeVisible();
  expect(await clicks()).toBeLessThanOrEqual(3);
  await expectReadsOnlyOrders(broker);
  await expectAccessible(page);
});

test('a user with limited rights can be added by keyboard only', async ({ page, broker, open, clicks }) => {
  async function tabTo(target) {
    await target.waitFor();
    for (let left = 60; left && !(await target.evaluate((one) => one.matches(':focus'))); left--)
      await page.keyboard.press('Tab');
    await expect(target).toBeFocused();
  }
  await declare(broker);
  await open();
  for (const target of [page.getByRole('link', { name: 'Users' }), button(page, 'Add a user')]) {
    await tabTo(target);
    await page.keyboard.press('Enter');
  }
  const fields = { Username: 'ada', Password: 's3cret', 'Repeat password': 's3cret', 'Read regexp': '^orders\\.' };
  for (const [label, text] of Object.entries(fields)) {
    await tabTo(page.getByLabel(label, { exact: true }));
    await page.keyboard.type(text);
  }
  await page.keyboard.press('Enter');
  await expect(page.getByRole('heading', { name: 'ada', exact: true })).toBeVisible();
  expect(await clicks()).toBe(0);
  await expectReadsOnlyOrders(broker);
});

test('adding a user never overwrites one, and grants nothing by default', async ({ page, broker, open }) => {
  const guest = await broker.api('GET', 'users/guest');
  await open('#/users');
  await button(page, 'Add a user').click();
  await page.getByLabel('Username').fill('guest');
  await page.getByLabel('No password').check();
  await button(page, 'Add user').click();
  await expect(page.getByRole('alert')).toContainText('guest already exists');
  expect(await broker.api('GET', 'users/guest')).toEqual(guest);
  await page.getByLabel('Username').fill('device');
  await page.getByLabel('Write regexp').fill('(');
  await button(page, 'Add user').click();
  await expect(page.getByRole('alert')).toContainText('invalid_regexp');
  expect((await broker.request('GET', 'users/device')).status).toBe(404);
  await page.getByLabel('Write regexp').fill('');
  await submit(page, 'Add user');
  expect(await broker.api('GET', 'users/device')).toMatchObject({ password_hash: '', tags: [] });
  expect(await broker.api('GET', 'users/device/permissions')).toEqual([]);
});

test('a user is edited and deleted', async ({ page, broker, open }) => {
  const whoami = async (login) => (await broker.request('GET', 'whoami', undefined, login)).status;
  await broker.addUser('ada', 'custom');
  await open('#/users/ada');
  await button(page, 'Edit password and tags').click();
  await button(page, 'monitoring').click();
  await submit(page, 'Save user');
  expect((await broker.api('GET', 'users/ada')).tags.sort()).toEqual(['custom', 'monitoring']);
  expect(await whoami('ada:ada')).toBe(200);

  await button(page, 'Edit password and tags').click();
  await page.getByLabel('Password', { exact: true }).fill('new');
  await button(page, 'Save user').click();
  await expect(page.getByRole('alert')).toHaveText('The passwords do not match.');
  await page.getByLabel('Repeat password').fill('new');
  await submit(page, 'Save user');
  expect([await whoami('ada:ada'), await whoami('ada:new')]).toEqual([401, 200]);

  const connection = await connect(broker, 'ada:new');
  const closed = new Promise((resolve) => connection.on('close', resolve));
  await button(page, 'Delete').click();
  await expect(page.getByRole('dialog')).toContainText('closes 1 connection. All its MQTT sessions');
  await submit(page, 'Delete user');
  await closed;
  expect((await broker.request('GET', 'users/ada')).status).toBe(404);
});

test('permissions and topic permissions are set from both pages', async ({ page, broker, open }) => {
  await broker.api('PUT', 'users/ada', { password: 'ada', tags: '' });
  await open('#/vhosts/%2F');
  await button(page, 'Set a permission').click();
  await page.getByLabel('User', { exact: true }).fill('ada');
  await button(page, 'Allow everything').click();
  await submit(page, 'Set permission');
  await page.getByRole('link', { name: 'ada', exact: true }).click();
  await button(page, 'Edit permission /').click();
  await page.getByLabel('Configure regexp').fill('');
  await submit(page, 'Set permission');
  expect(await broker.api('GET', 'permissions/%2F/ada')).toMatchObject({ configure: '', write: '.*', read: '.*' });

  await button(page, 'Set a topic permission').click();
  await page.getByLabel('Write regexp').fill('^{username}\\.');
  await submit(page, 'Set topic permission');
  expect(await broker.api('GET', 'topic-permissions')).toEqual([
    { user: 'ada', vhost: '/', exchange: 'amq.topic', write: '^{username}\\.', read: '' },
  ]);
  await button(page, 'Clear topic permission / amq.topic').click();
  await submit(page, 'Clear topic permission');
  await button(page, 'Clear permission /').click();
  await submit(page, 'Clear permission');
  for (const kind of ['permissions', 'topic-permissions'])
    expect(await broker.api('GET', `users/ada/${kind}`)).toEqual([]);
});

test('a virtual host is added, protected and deleted', async ({ page, broker, open }) => {
  await open('#/vhosts');
  await button(page, 'Add a virtual host').click();
  await page.getByLabel('Name', { exact: true }).fill('/');
  await button(page, 'Add virtual host').click();
  await expect(page.getByRole('alert')).toContainText('already exists');
  await page.getByLabel('Name', { exact: true }).fill('shop');
  await page.getByLabel('Tags').fill('eu, live');
  await page.getByLabel('Default queue type').selectOption('quorum');
  await page.getByLabel('Protect from deletion').check();
  await submit(page, 'Add virtual host');
  await expect(page.getByText('Protected from deletion')).toBeVisible();
  await expect(button(page, 'Delete')).toBeHidden();
  await expectAccessible(page);

  await button(page, 'Edit settings').click();
  await page.getByLabel('Protect from deletion').uncheck();
  await page.getByLabel('Trace messages').check();
  await submit(page, 'Save virtual host');
  expect(await broker.api('GET', 'vhosts/shop')).toMatchObject({
    tags: ['eu', 'live'],
    default_queue_type: 'quorum',
    tracing: true,
  });

  const channel = await broker.channel('test', 'shop');
  await channel.assertQueue('orders');
  for (const body of 'ab') channel.sendToQueue('orders', Buffer.from(body));
  await channel.waitForConfirms();
  await button(page, 'Delete').click();
  await expect(page.getByRole('dialog')).toContainText('destroys 1 queue with 2 messages');
  await expect(button(page, 'Delete virtual host')).toBeDisabled();
  await page.getByLabel('Type shop to confirm').fill('shop');
  await submit(page, 'Delete virtual host');
  expect((await broker.request('GET', 'vhosts/shop')).status).toBe(404);
});

test('limits are set, shown with their use, and cleared', async ({ page, broker, open }) => {
  await declare(broker);
  await broker.addUser('ada', '');
  await (await connect(broker, 'ada:ada')).createChannel();
  await open('#/limits');
  await button(page, 'Set virtual host limits').click();
  await page.getByLabel('Max queues').fill('10');
  await page.getByLabel('Max bytes').pressSequentially('1GB');
  await button(page, 'Save limits').click();
  await expect(page.locator('input:invalid')).toHaveCount(1);
  await page.getByLabel('Max bytes').press('Backspace');
  await page.getByLabel('Max bytes').pressSequentially('1048576');
  await submit(page, 'Save limits');
  await expect(page.getByRole('table', { name: 'virtual host limits' })).toContainText('2 of 10');
  await expect(page.getByRole('table', { name: 'virtual host limits' })).toContainText('B of 1 MiB');
  await button(page, 'Set user limits').click();
  await page.getByLabel('User', { exact: true }).fill('ada');
  await page.getByLabel('Max connections').fill('1');
  await page.getByLabel('Max channels').fill('5');
  await submit(page, 'Save limits');
  await expect(page.getByRole('row', { name: 'ada 1 of 1 1 of 5' })).toBeVisible();
  await expect(connect(broker, 'ada:ada')).rejects.toThrow();
  await button(page, 'Clear limits of /').click();
  await submit(page, 'Clear limits');
  expect(await broker.api('GET', 'vhost-limits')).toEqual([]);

  await page.getByRole('link', { name: 'ada', exact: true }).click();
  await button(page, 'Edit limits').click();
  await page.getByLabel('Max connections').fill('');
  await submit(page, 'Save limits');
  expect(await broker.api('GET', 'user-limits')).toEqual([{ user: 'ada', value: { 'max-channels': 5 } }]);
});

test('a management user reads its limits and cannot change them', async ({ page, broker, open }) => {
  await broker.addUser('ada', 'management');
  await broker.api('PUT', 'vhost-limits/%2F/max-connections', { value: 7 });
  for (const user of ['ada', 'guest']) await broker.api('PUT', `user-limits/${user}/max-channels`, { value: 5 });
  await open('#/limits', 'ada');
  await expect(page.getByRole('table', { name: 'virtual host limits' })).toContainText('At most 7');
  await expect(page.getByRole('table', { name: 'user limits' }).locator('tbody tr')).toHaveText([/ada.*0 of 5/]);
  await expect(page.getByRole('button', { name: /^(Set|Edit|Clear)/ })).toHaveCount(0);
});
