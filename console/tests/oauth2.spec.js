import { expect, expectAccessible, test as base } from './fixtures.js';
import { Issuer } from './issuer.js';

const test = base.extend({
  // eslint-disable-next-line no-empty-pattern -- Playwright requires the pattern
  issuer: async ({}, use) => {
    const issuer = new Issuer();
    await issuer.start();
    await use(issuer);
    issuer.close();
  },
  settings: ({ issuer }, use) => use(issuer.settings),
});

async function signOn(page, url, choice = 'Allow') {
  await page.goto(url);
  await page.getByRole('button', { name: 'single sign-on' }).click();
  await page.getByRole('link', { name: choice }).click();
}

test('single sign-on returns to the requested page with the rights of the token', async ({ page, broker, issuer }) => {
  issuer.scope = 'mq.tag:management mq.read:*/*';
  await broker.api('PUT', 'queues/%2F/orders', { durable: true });
  await signOn(page, `${broker.url}#/queues/%2F/orders`);
  await expect(page.getByRole('button', { name: 'Purge' })).toBeVisible();
  await expect(page).toHaveURL(`${broker.url}#/queues/%2F/orders`);
  await expect(page.getByRole('banner')).toContainText('ada');
  await expect(page.getByRole('button', { name: 'Delete' })).toHaveCount(0);
});

for (const [choice, error] of [
  ['Deny', 'access_denied'],
  ['Forge', 'was not started here'],
]) {
  test(`a login that ends with ${choice} is explained`, async ({ page, broker }) => {
    await signOn(page, broker.url, choice);
    await expect(page.getByRole('alert')).toContainText(error);
    await expect(page.getByLabel('Username')).toBeVisible();
    await expectAccessible(page);
  });
}

test('a refresh token outlasts access tokens and a restart', async ({ page, broker, issuer }) => {
  Object.assign(issuer, { hasRefreshTokens: true, lifetimeSeconds: 10 });
  await signOn(page, `${broker.url}#/queues`);
  await expect(page.getByRole('button', { name: 'Add a queue' })).toBeVisible();
  await expect.poll(() => issuer.refreshes).toBeGreaterThan(0);
  await broker.stop();
  await broker.start(issuer.settings);
  await broker.api('PUT', 'queues/%2F/later', { durable: true });
  await expect(page.getByRole('link', { name: 'later' })).toBeVisible();
  await expect(page.getByRole('dialog')).toHaveCount(0);
});

test('signing on again happens in another window, so a form keeps its text', async ({ page, broker, issuer }) => {
  await signOn(page, `${broker.url}#/queues`);
  await page.getByRole('button', { name: 'Add a queue' }).click();
  await page.getByLabel('Name', { exact: true }).fill('half-typed');
  await broker.stop();
  await broker.start(issuer.settings);
  const opened = page.waitForEvent('popup');
  await page.getByRole('button', { name: 'single sign-on' }).click();
  await (await opened).getByRole('link', { name: 'Allow' }).click({ noWaitAfter: true });
  await expect(page.getByText('Your login has expired')).toBeHidden();
  await page.getByRole('button', { name: 'Add queue' }).click();
  await expect(page.getByRole('heading', { name: 'half-typed' })).toBeVisible();
});

test("a login through RabbitMQ's callback outlasts an outage, and ends at the issuer", async ({
  page,
  broker,
  issuer,
}) => {
  const settings = `${issuer.settings}\nrabbitmq_callback = true\nend_session = true\npassword_login = false`;
  issuer.hasRefreshTokens = true;
  await broker.stop();
  await broker.start(settings);
  await signOn(page, `${broker.url}#/queues`);
  await expect(page.getByRole('banner')).toContainText('ada');
  await expect(page).toHaveURL(`${broker.url}#/queues`);
  // The page's code is loaded on demand, so it must arrive before the server stops.
  await expect(page.getByRole('button', { name: 'Add a queue' })).toBeVisible();
  issuer.outages = 1;
  await broker.stop();
  await broker.start(settings);
  await broker.api('PUT', 'queues/%2F/later', { durable: true });
  await expect(page.getByRole('link', { name: 'later' })).toBeVisible();
  await expect(page.getByRole('dialog')).toHaveCount(0);
  expect(issuer.outages).toBe(0);
  await page.getByRole('banner').getByRole('button', { name: 'Log out' }).click();
  await page.getByRole('link', { name: 'Logged out' }).click();
  await expect(page.getByRole('button', { name: 'single sign-on' })).toBeVisible();
  await expect(page.getByLabel('Username')).toHaveCount(0);
});

test('a portal logs its user in', async ({ page, broker, issuer }) => {
  await broker.stop();
  await broker.start(`${issuer.settings}\nportal_url = "${issuer.url}/portal"\nlogin_label = "the portal"`);
  issuer.consoleUrl = broker.url;
  await page.goto(broker.url);
  await page.getByRole('button', { name: 'Log in with the portal' }).click();
  await page.getByRole('button', { name: 'Open the console' }).click();
  await expect(page.getByRole('banner')).toContainText('ada');
  expect(page.url()).not.toContain('session');
});

test('an access token can be pasted', async ({ page, broker, issuer }) => {
  await page.goto(broker.url);
  await page.getByLabel('Use an access token').check();
  await page.getByLabel('Access token', { exact: true }).fill(issuer.token());
  await page.keyboard.press('Enter');
  await expect(page.getByRole('banner')).toContainText('ada');
});
