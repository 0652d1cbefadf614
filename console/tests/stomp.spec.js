// stomp.js in the browser, and its connection in the console.

import { createRequire } from 'node:module';
import { dirname, join } from 'node:path';
import { expect, test } from './fixtures.js';

const BUNDLE = join(dirname(createRequire(import.meta.url).resolve('@stomp/stompjs')), 'stomp.umd.js');

/** Opens a page of that origin, and connects stomp.js as `window.client`. Returns the server's first frame. */
async function connect(context, broker, origin) {
  const { listeners } = await broker.api('GET', 'overview');
  const { port } = listeners.find(({ protocol }) => protocol === 'http/web-stomp');
  const page = await context.newPage();
  await page.route(`${origin}/`, (route) => route.fulfill({ contentType: 'text/html', body: '<title>app</title>' }));
  await page.goto(`${origin}/`);
  await page.addScriptTag({ path: BUNDLE });
  const answer = await page.evaluate(
    (brokerURL) =>
      new Promise((resolve) => {
        const done = ({ command, body }) => resolve({ command, body });
        const options = { brokerURL, reconnectDelay: 0, splitLargeFrames: true, onConnect: done, onStompError: done };
        window.client = new window.StompJs.Client(options);
        window.client.activate();
      }),
    `ws://127.0.0.1:${port}/ws`,
  );
  return { page, answer };
}

test.use({
  settings: 'stomp_ws = "127.0.0.1:0"',
  // Chromium would otherwise ask before a page reaches a loopback address.
  permissions: ['local-network-access'],
});

test('stomp.js exchanges text and bytes with an AMQP client, and is listed', async ({
  context,
  page,
  broker,
  open,
}) => {
  const channel = await broker.channel();
  await channel.assertQueue('jobs');
  const text = 'grüß '.repeat(20_000);
  for (const body of [Buffer.from(text), Buffer.from([0, 255])]) channel.sendToQueue('jobs', body);
  await channel.waitForConfirms();

  const { page: app, answer } = await connect(context, broker, 'http://localhost:1');
  expect(answer.command).toBe('CONNECTED');
  const received = await app.evaluate(async () => {
    const { client } = window;
    const messages = [];
    await new Promise((resolve) =>
      client.subscribe('/queue/jobs', (message) => messages.push(message) === 2 && resolve(), { ack: 'client' }),
    );
    const { id: transaction, commit } = client.begin();
    messages[1].ack({ transaction });
    const headers = { transaction, persistent: 'true', count: '007', receipt: 'stored' };
    client.publish({ destination: '/queue/results', headers, body: messages[0].body });
    await new Promise((resolve) => {
      client.watchForReceipt('stored', resolve);
      commit();
    });
    return [...messages[1].binaryBody];
  });
  expect(received).toEqual([0, 255]);
  const result = await channel.get('results', { noAck: true });
  expect([result.content.toString(), result.properties.headers.count]).toEqual([text, '007']);

  await open('#/connections');
  await page.getByRole('row').filter({ hasText: 'Web STOMP 1.2' }).getByRole('link').first().click();
  await page.getByRole('navigation', { name: 'Sections' }).getByRole('link', { name: 'Consumers' }).click();
  await expect(page.getByRole('table', { name: 'consumers' }).locator('tbody tr')).toHaveText([/jobs/]);

  await app.evaluate(() => window.client.deactivate());
  await expect.poll(async () => (await broker.api('GET', 'queues/%2F/jobs')).consumers).toBe(0);
  expect((await channel.checkQueue('jobs')).messageCount).toBe(0);
});

test('a page of another site does not get the default user', async ({ context, broker }) => {
  const { answer } = await connect(context, broker, 'https://app.test');
  expect(answer).toEqual({ command: 'ERROR', body: 'Missing login or passcode header(s)' });
});
