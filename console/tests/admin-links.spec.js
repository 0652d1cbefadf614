// Shovels and federation.

import { expect, expectAccessible, navigate, test } from './fixtures.js';

const button = (scope, name) => scope.getByRole('button', { name, exact: true });
const table = (page, name) => page.getByRole('table', { name, exact: true });

test('links: a policymaker adds, pauses, resumes, restarts and deletes a shovel', async ({ page, broker, open }) => {
  await broker.addUser('ada', 'policymaker', { configure: '.*', write: '.*', read: '.*' });
  await open('#/links', 'ada');
  await button(page, 'Add a shovel').click();
  await page.getByLabel('Name', { exact: true }).fill('move');
  await page.getByLabel('Source queue').fill('<b>old</b>');
  await page.getByLabel('Destination queue').fill('new');
  await expectAccessible(page);
  await button(page, 'Add shovel').click();
  await expect(table(page, 'shovels')).toContainText(/<b>old<\/b>.*new.*running/s);
  await button(page, 'Pause move').click();
  await expect(table(page, 'shovels')).toContainText('paused');
  await button(page, 'Resume move').click();
  await button(page, 'Restart move').click();
  await expect(page.getByText('Restarted move.')).toBeVisible();
  await button(page, 'Delete move').click();
  await button(page, 'Delete shovel').click();
  await expect(page.getByText('There are no shovels.')).toBeVisible();
});

test('links: a finding leads to the failed link, and no page shows its password', async ({ page, broker, open }) => {
  const uri = `amqp://nobody:hush@hush@127.0.0.1:${broker.ports.amqp}`;
  await open('#/links');
  await button(page, 'Add an upstream').click();
  await page.getByLabel('Name', { exact: true }).fill('east');
  await page.getByLabel('URI').fill(uri);
  await button(page, 'Add upstream').click();
  await expect(table(page, 'upstreams')).toContainText('amqp://nobody:***@127.0.0.1');
  await broker.api('PUT', 'policies/%2F/f', { pattern: '^amq.topic$', definition: { 'federation-upstream': 'east' } });
  await navigate(page, 'Overview');
  await page.getByRole('link', { name: 'Open links' }).click();
  await expect(table(page, 'federation links')).toContainText(/amq\.topic.*failed.*refused/is);
  await button(page, 'Restart amq.topic from east').click();
  await expect(page.getByText('Restarted amq.topic')).toBeVisible();
  await button(page, 'Pause east').click();
  await expect(table(page, 'federation links')).toContainText('paused');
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
  await expect(table(page, 'upstream sets')).toContainText(/sites.*east.*paused/s);
  await expect(table(page, 'federation links')).toContainText('paused');
  await button(page, 'Resume sites').click();
  await expect(table(page, 'federation links')).toContainText('running');
});

test('links: a bridge shows why it fails and its lag, and can be paused', async ({ page, broker, open }) => {
  await broker.stop();
  // Its own MQTT listener refuses the login.
  const login = 'remote_username = "nobody"\nremote_password = "hush"';
  await broker.start(
    `[[mqtt_bridges]]\nname = "up"\naddress = "127.0.0.1:${broker.ports.mqtt}"\ntopic = "t"\n${login}`,
  );
  await open('#/links');
  await expect(table(page, 'bridges')).toContainText(/Lag.*up.*failed.*check remote_username/s);
  expect(await page.content()).not.toContain('hush');
  await button(page, 'Pause up').click();
  await expect(table(page, 'bridges')).toContainText('paused');
});
