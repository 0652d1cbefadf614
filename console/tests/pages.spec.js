// Visits one page of every kind that links lead to, on an empty broker and on one full of hostile names.

import { execFileSync } from 'node:child_process';
import { visitAll } from './crawl.js';
import { expect, expectAccessible, HOSTILE, test } from './fixtures.js';

const LONG = `${HOSTILE}${'w'.repeat(180)}`;

async function populate(broker) {
  // The broker refuses control characters in these names.
  const named = encodeURIComponent(HOSTILE.replace('\u0007', ''));
  await broker.api('PUT', `vhosts/${named}`, { description: HOSTILE });
  await broker.api('PUT', `users/${named}`, { password: 'secret', tags: 'management' });
  await broker.api('PUT', `permissions/${named}/${named}`, { configure: '<b>', write: '', read: '.*' });
  await broker.api('PUT', `policies/%2F/${named}`, { pattern: '^<', definition: { 'max-length': 1000 } });
  await broker.api('PUT', 'vhost-limits/%2F/max-queues', { value: 1000 });
  await broker.api('PUT', `ingest-rules/%2F/${named}`, { collection: 'w'.repeat(63), topic: '+/+/#' });
  await broker.api('PUT', `collections/%2F/${'w'.repeat(63)}/indexes/${named}`);
  const shovel = { 'src-uri': 'amqp://', 'src-queue': `${LONG}1`, 'dest-uri': 'amqp://', 'dest-queue': `${LONG}2` };
  await broker.api('PUT', `parameters/shovel/%2F/${named}`, { value: shovel });
  const channel = await broker.channel(LONG);
  const options = { headers: { [HOSTILE]: LONG }, messageId: HOSTILE, contentType: 'text/html' };
  await channel.assertExchange(LONG, 'topic');
  await channel.assertExchange('later', 'x-delayed-message', { arguments: { 'x-delayed-type': 'direct' } });
  await channel.assertQueue(LONG);
  await channel.assertQueue('expiring', { messageTtl: 0, deadLetterExchange: '', deadLetterRoutingKey: LONG });
  await channel.bindQueue(LONG, LONG, HOSTILE);
  await channel.prefetch(1);
  await channel.consume(LONG, () => {}, { consumerTag: HOSTILE });
  for (let count = 0; count < 3; count++) {
    channel.sendToQueue('expiring', Buffer.from(LONG), options);
    for (const key of [HOSTILE, `${HOSTILE}x`]) channel.publish(LONG, key, Buffer.from(LONG), options);
  }
  channel.publish('later', HOSTILE, Buffer.from(LONG), { headers: { 'x-delay': 3_600_000 } });
  await channel.waitForConfirms();
  const topic = `<img src=x onerror=alert(1)>/\u202eגבא/${'w'.repeat(180)}`;
  const mqtt = ['-p', broker.ports.mqtt, '-u', 'guest', '-P', 'guest', '-t', topic, '-q', 1];
  execFileSync('mosquitto_sub', [...mqtt, '-i', topic, '-c', '-E']);
  execFileSync('mosquitto_pub', [...mqtt, '-m', HOSTILE, '-r']);
  execFileSync('mosquitto_pub', [...mqtt, '-m', JSON.stringify({ [LONG]: 1, [HOSTILE]: LONG })]);
  await expect.poll(async () => (await broker.api('GET', 'doctor')).findings.length).toBeGreaterThan(0);
}

for (const isFull of [false, true]) {
  for (const [width, colorScheme] of [
    [1280, isFull ? 'light' : 'dark'],
    [375, isFull ? 'dark' : 'light'],
  ]) {
    // Each takes minutes. CI runs the one with the most content and the least room.
    const tag = isFull && width === 375 ? [] : '@soak';
    const title = `every ${isFull ? 'full' : 'empty'} page is accessible and fits ${width} px in the ${colorScheme} theme`;
    test(title, { tag }, async ({ page, broker, open }) => {
      test.slow();
      if (isFull) await populate(broker);
      await page.setViewportSize({ width, height: 800 });
      await page.emulateMedia({ colorScheme });
      await open();
      const kinds = await visitAll(page, async () => {
        await expectAccessible(page);
        const shown = await page.evaluate(() => ({
          width: document.documentElement.scrollWidth,
          controls: document.body.innerText.match(/[\u0007\u202e]/g), // eslint-disable-line no-control-regex
          images: document.images.length,
        }));
        expect.soft(shown, page.url()).toEqual({ width, controls: null, images: 0 });
      });
      const objects = [
        'queues 4 messages',
        'connections 3 ',
        'channels 3 ',
        'unroutable 4 ',
        'dead-letters 4 ',
        'mqtt-sessions 4 ',
        'collections 4 sql',
      ];
      expect(kinds).toEqual(expect.arrayContaining(['node 2 ', 'users 3 ', ...(isFull ? objects : [])]));
    });
  }
}

const HARMLESS = /^(Export CSV|Show|Copy|Refresh$|\+ Add$|\d+ (min|h|day))/;

for (const tag of ['management', 'monitoring']) {
  test(`a ${tag} user without permissions meets no refusal and is offered no change`, async ({
    page,
    broker,
    open,
  }) => {
    test.slow();
    await populate(broker);
    await broker.addUser('ada', tag);
    await open('#/', 'ada');
    const kinds = await visitAll(page, async () => {
      const buttons = await page.getByRole('main').getByRole('button').allInnerTexts();
      expect
        .soft(
          buttons.filter((label) => !HARMLESS.test(label)),
          page.url(),
        )
        .toEqual([]);
    });
    expect(kinds).toContain('queues 4 ');
    expect(kinds).not.toContain('users 2 ');
  });
}
