// Policies and operator policies.

import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

const declare = (broker, ...names) =>
  broker.api('POST', 'definitions/%2F', { queues: names.map((name) => ({ name })) });
const button = (scope, name) => scope.getByRole('button', { name, exact: true });

async function fill(broker, queue, count) {
  const channel = await broker.channel();
  for (let sent = 0; sent < count; sent++) channel.sendToQueue(queue, Buffer.from('body'));
  await channel.waitForConfirms();
}

test('task 8: set a TTL by policy, with a preview', async ({ page, broker, open, clicks }) => {
  await declare(broker, 'logs.app', 'logs.audit', 'logs.web', 'orders');
  await broker.api('PUT', 'policies/%2F/old', { pattern: 'app$', priority: -1, definition: { 'max-length': 9 } });
  await broker.api('PUT', 'policies/%2F/audit', { pattern: 'audit$', priority: 5, definition: { 'max-length': 9 } });
  await fill(broker, 'logs.web', 3);
  await open();
  await navigate(page, 'Policies');
  await button(page, 'Add a policy').click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Name', { exact: true }).fill('ttl');
  await dialog.getByLabel('Pattern').fill('^logs\\.');
  await button(dialog, '+ Message TTL').click();
  await page.keyboard.type('600000');
  await expect(dialog).toContainText('Milliseconds that a message may wait');
  await expect(dialog.getByRole('status')).toHaveText(
    'Applies to 2 queues. Displaces policy old on 1 queue. They lose its settings, such as a dead letter exchange or retention, unless you add layered. Another policy takes precedence on 1 queue. A layered policy can inherit from this one.',
  );
  await expect(dialog).toContainText('after 10 min in the queue.');
  await expectAccessible(page);
  await page.keyboard.press('Enter');
  await expect(page.getByRole('row', { name: 'message-ttl: 600000' })).toBeVisible();
  expect(await clicks()).toBeLessThanOrEqual(3);
  const queues = await broker.api('GET', 'queues?sort=name');
  expect(queues.map((queue) => queue.effective_policy_definition['message-ttl'])).toEqual([
    600000,
    undefined,
    600000,
    undefined,
  ]);
  await expectAccessible(page);
});

test('a TTL leaves existing messages, as the preview says', async ({ page, broker, open }) => {
  await declare(broker, 'jobs');
  await fill(broker, 'jobs', 2);
  await open('#/policies');
  await button(page, 'Add a policy').click();
  await page.getByLabel('Name', { exact: true }).fill('ttl');
  await page.getByLabel('Pattern').fill('jobs');
  await button(page, '+ Message TTL').click();
  await page.keyboard.type('0');
  await expect(page.getByText('New messages are discarded')).toBeVisible();
  await button(page, 'Add policy').click();
  await expect(page.getByRole('dialog')).toBeHidden();
  await fill(broker, 'jobs', 3);
  await expect.poll(async () => (await broker.api('GET', 'queues/%2F/jobs')).messages).toBe(2);
});

test('a length limit has a warning even while the queue is empty', async ({ page, broker, open }) => {
  await declare(broker, 'jobs');
  await open('#/policies');
  await button(page, 'Add a policy').click();
  await page.getByLabel('Name', { exact: true }).fill('short');
  await button(page, '+ Max length').click();
  await page.keyboard.type('2');
  await page.getByLabel('Pattern').fill('jobs');
  await expect(page.getByText('Applies to 1 queue.')).toBeVisible();
  await expect(page.getByText('can discard their oldest messages')).toBeVisible();
  await fill(broker, 'jobs', 5);
  await button(page, 'Add policy').click();
  await expect(page.getByRole('dialog')).toBeHidden();
  expect((await broker.api('GET', 'queues/%2F/jobs')).messages).toBe(2);
});

test('on a phone, a warning that is out of view stops the first submission', async ({ page, broker, open }) => {
  await declare(broker, 'jobs');
  await fill(broker, 'jobs', 5);
  await page.setViewportSize({ width: 375, height: 600 });
  await open('#/policies');
  await button(page, 'Add a policy').click();
  await button(page, '+ Auto expire').click();
  await page.keyboard.type('1');
  await page.getByLabel('Pattern').fill('jobs');
  await page.getByLabel('Name', { exact: true }).fill('unused');
  await expect(page.getByText('Applies to 1 queue.')).toBeAttached();
  await page.keyboard.press('Enter');
  await expect(page.getByText('queues are deleted with all their messages')).toBeInViewport();
  expect(await broker.api('GET', 'policies')).toEqual([]);
  await button(page, 'Add policy').click();
  await expect.poll(() => broker.api('GET', 'queues')).toEqual([]);
});

test('the form takes its virtual host from the page, and reports errors and replacements', async ({
  page,
  broker,
  open,
}) => {
  await broker.api('PUT', 'vhosts/shop');
  await broker.api('PUT', 'policies/shop/taken', { pattern: 'x', definition: { expires: 1000 } });
  await open('#/policies?vhost=shop');
  await button(page, 'Add a policy').click();
  await page.getByLabel('Name', { exact: true }).fill('taken');
  await page.getByLabel('Pattern').fill('(');
  await expect(page.getByText('No preview:')).toBeVisible();
  await page.getByLabel('Pattern').fill('^amq\\.topic$');
  await button(page, '+ Alternate exchange').click();
  await page.keyboard.type('amq.fanout');
  await expect(page.getByText('Applies to 1 exchange.')).toBeVisible();
  await expect(page.getByText('already exists and will be replaced')).toBeVisible();
  await button(page, 'Replace policy').click();
  await expect(page.getByRole('dialog')).toBeHidden();
  expect(await broker.api('GET', 'policies')).toMatchObject([
    { vhost: 'shop', 'apply-to': 'exchanges', definition: { 'alternate-exchange': 'amq.fanout' } },
  ]);
});

test('an operator policy is reached from a queue, edited and deleted', async ({ page, broker, open }) => {
  const path = `operator-policies/%2F/${encodeURIComponent(HOSTILE)}`;
  await declare(broker, 'a', 'b');
  await broker.api('PUT', path, { pattern: '.', 'apply-to': 'queues', definition: { 'max-length': 9 } });
  await open('#/queues/%2F/a');
  await page.getByRole('table', { name: 'Effective settings' }).getByRole('link').click();
  await page.getByRole('button', { name: /^Edit <img/ }).click();
  await expect(button(page, '+ Dead letter exchange')).toBeHidden();
  await page.getByLabel('Value of max-length').fill('7');
  await button(page, 'Save operator policy').click();
  await expect(page.getByRole('row', { name: 'max-length: 7' })).toBeVisible();
  expect((await broker.api('GET', path)).definition).toEqual({ 'max-length': 7 });
  await page.getByRole('button', { name: /^Delete <img/ }).click();
  await expect(page.getByRole('dialog')).toContainText('It applies to 2 queues at present.');
  await expectAccessible(page);
  await button(page, 'Delete operator policy').click();
  await expect(page.getByRole('dialog')).toBeHidden();
  expect(await broker.api('GET', 'operator-policies')).toEqual([]);
});

test('a policymaker changes only the policies of its own virtual hosts', async ({ page, broker, open }) => {
  const policy = { pattern: '.', 'apply-to': 'queues', definition: { 'max-length': 9 } };
  await broker.addUser('maker', 'policymaker,monitoring');
  await broker.api('PUT', 'vhosts/other');
  for (const path of ['policies/%2F/own', 'policies/other/foreign', 'operator-policies/%2F/cap'])
    await broker.api('PUT', path, policy);
  await open('#/policies', 'maker');
  await expect(button(page, 'Edit own')).toBeVisible();
  await expect(page.getByRole('row', { name: 'foreign' })).toBeVisible();
  await expect(button(page, 'Edit foreign')).toBeHidden();
  await page.getByRole('link', { name: 'Operator policies' }).click();
  await expect(page.getByRole('row', { name: 'cap' })).toBeVisible();
  await expect(page.getByRole('button', { name: /^(Add|Edit|Delete)/ })).toHaveCount(0);
});

test('policies are listed winner first, an unused one is marked, and the preview helps it', async ({
  page,
  broker,
  open,
}) => {
  await declare(broker, 'jobs');
  await broker.api('PUT', 'policies/%2F/a', { pattern: 'jobs', priority: 3, definition: { 'max-length': 9 } });
  await broker.api('PUT', 'policies/%2F/b', { pattern: 'jobs', priority: 3, definition: { 'message-ttl': 9 } });
  await open('#/policies');
  await expect(page.locator('tbody td:first-child')).toHaveText(['a', 'b']);
  const usage = page.locator('td[data-label="Used by"]');
  await expect(usage).toHaveText(['1 queue', 'Nothing']);
  await button(page, 'Edit b').click();
  await button(page, 'Raise the priority to 4').click();
  await button(page, 'Keep the displaced settings').click();
  await expect(page.getByText('Is layered over policy a on 1 queue.')).toBeVisible();
  await button(page, 'Save policy').click();
  await expect(usage).toHaveText(['1 queue', '1 queue']);
  const { effective_policy_definition } = await broker.api('GET', 'queues/%2F/jobs');
  expect(effective_policy_definition).toEqual({ 'max-length': 9, 'message-ttl': 9 });
});

test('saving and deleting name the possible losses even if nothing matches', async ({ page, broker, open }) => {
  await broker.api('PUT', 'policies/%2F/idle', { pattern: 'nothing', definition: { 'dead-letter-exchange': '' } });
  await open('#/policies');
  const dialog = page.getByRole('dialog');
  for (const action of ['Edit idle', 'Delete idle']) {
    await button(page, action).click();
    await expect(dialog.getByText('can discard messages in any state')).toBeInViewport();
    await expect(dialog.getByRole('alert')).toHaveCount(0);
    await button(dialog, 'Cancel').click();
  }
});
