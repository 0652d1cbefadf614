// No page of the console changes where a message ends up.

import { visitAll } from './crawl.js';
import { expect, test } from './fixtures.js';

const BODIES = ['0', '1', '2'];

/** Leaves messages that wait for a route, are delayed, are unacknowledged, or would not survive a requeue. */
async function populate(broker, channel) {
  const strict = { 'x-dead-letter-strategy': 'at-least-once' };
  await channel.assertQueue('expired', { messageTtl: 0, deadLetterExchange: 'amq.topic', arguments: strict });
  await channel.assertQueue('shovelled');
  await channel.assertQueue('held', { autoDelete: true });
  // The crawl opens the queue with the longest name.
  await channel.assertQueue('delivered-only-once', { arguments: { 'x-delivery-limit': 0 } });
  await channel.assertExchange('later', 'x-delayed-message', { arguments: { 'x-delayed-type': 'direct' } });
  await channel.consume('held', () => {});
  for (const body of BODIES.map((text) => Buffer.from(text))) {
    for (const queue of ['expired', 'shovelled', 'held', 'delivered-only-once'])
      channel.sendToQueue(queue, body, { persistent: true });
    channel.publish('later', 'delayed', body, { headers: { 'x-delay': 3_600_000 } });
  }
  await channel.waitForConfirms();
  const value = { 'src-uri': 'amqp://', 'src-queue': 'shovelled', 'dest-uri': 'amqp://', 'dest-exchange': 'amq.topic' };
  await broker.api('PUT', 'parameters/shovel/%2F/out', { value });
}

async function places(broker) {
  return {
    queues: await broker.api('GET', 'queues?columns=name,messages'),
    held: await broker.api('GET', 'queues/%2F/held?columns=consumers,messages_unacknowledged'),
    delayed: (await broker.api('GET', 'delays/%2F')).delays.map((one) => one.id),
  };
}

async function takeAll(channel, queue) {
  const taken = [];
  for (let one; (one = await channel.get(queue, { noAck: true }));)
    taken.push(`${one.content}${one.fields.redelivered ? ' again' : ''}`);
  return taken;
}

test('no page changes where a message ends up', async ({ page, broker, open }) => {
  test.slow();
  const channel = await broker.channel();
  await populate(broker, channel);
  const before = await places(broker);
  let returns = 0;
  channel.on('return', () => returns++);

  await open();
  const kinds = await visitAll(page, async () => {
    if (page.url().includes('#/mqtt-topics')) await page.waitForResponse(/subscriptions\/.*\/get$/);
    returns = 0;
    channel.publish('amq.topic', 'unroutable', Buffer.from(''), { mandatory: true });
    await channel.waitForConfirms();
    expect(returns, page.url()).toBe(1);
    expect(await places(broker), page.url()).toEqual(before);
  });
  expect(kinds).toEqual(expect.arrayContaining(['mqtt-topics 2 ', 'queues 4 messages', 'delayed 2 ', 'links 4 ']));

  expect(await takeAll(channel, 'delivered-only-once')).toEqual(BODIES);
  for (const key of ['expired', 'shovelled']) {
    const { queue } = await channel.assertQueue(`from-${key}`);
    await channel.bindQueue(queue, 'amq.topic', key);
    await expect.poll(async () => (await channel.checkQueue(queue)).messageCount).toBe(BODIES.length);
    expect((await takeAll(channel, queue)).sort()).toEqual(BODIES);
  }
});
