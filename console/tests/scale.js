// Measures the console on a large, busy broker: `scripts/console scale BINARY`. See docs/internals/benchmarks.md.

import { chromium } from '@playwright/test';
import { spawn } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import config from '../playwright.config.js';
import { Broker } from './broker.js';

const [QUEUES, CONNECTIONS, RATE] = [50_000, 10_000, 100_000];
const WINDOW_SECONDS = 20;
const queue = (number) => `tenant.${number}.jobs`;

const PAGES = [
  '',
  'queues',
  'queues?sort=-messages_details.rate',
  'queues?q=4999',
  `queues/%2F/${queue(7)}`,
  `queues/%2F/${queue(QUEUES - 1)}?tab=messages`,
  `queues/%2F/${queue(7)}?tab=bindings`,
  'exchanges',
  'exchanges/%2F/tenants',
  'exchanges/%2F/tenants?tab=bindings',
  'map',
  'explain?exchange=tenants&key=tenants.7.job',
  'unroutable',
  'unroutable/%2F/tenants',
  'dead-letters',
  'delayed',
  'connections',
  'channels',
  'consumers',
  'mqtt-sessions',
  'retained',
  'policies',
  'users',
  'vhosts',
  'vhosts/%2F',
  'limits',
  'definitions',
  'node',
];
const OPEN = ['', '', '', 'queues', 'queues?sort=-messages', 'connections', 'consumers', 'channels', 'map', PAGES[4]];

async function populate(broker) {
  const numbers = Array.from({ length: QUEUES }, (_, number) => number);
  const binding = { vhost: '/', source: 'tenants', destination_type: 'queue' };
  await broker.api('POST', 'definitions', {
    exchanges: [{ vhost: '/', name: 'tenants', type: 'topic', durable: true }],
    queues: numbers.map((number) => ({ vhost: '/', name: queue(number), durable: true })),
    bindings: numbers.map((number) => ({ ...binding, destination: queue(number), routing_key: `tenant.${number}.#` })),
  });
  for (let first = 0; first < CONNECTIONS; first += 50) {
    const connect = async (number) => (await broker.channel(`worker-${number}`)).consume(queue(number), () => {});
    await Promise.all(numbers.slice(first, first + 50).map(connect));
  }
  const channel = await broker.channel();
  for (const number of numbers.slice(CONNECTIONS)) channel.sendToQueue(queue(number), Buffer.from('{}'));
  channel.publish('tenants', 'tenants.7.job', Buffer.from('{}'));
  await channel.waitForConfirms();
}

/** Milliseconds from the start of a full page load until the page shows its data. */
async function timeToUsable(context, url) {
  const page = await context.newPage();
  await page.goto(url, { waitUntil: 'commit' });
  const milliseconds = await page.evaluate(async () => {
    while (!document.querySelector('main h1') || document.querySelector('main [aria-busy=true]')) {
      await new Promise(requestAnimationFrame);
    }
    return performance.now();
  });
  const alerts = await page.getByRole('alert').allTextContents();
  if (alerts.length) throw new Error(`${url}: ${alerts}`);
  await page.close();
  return Math.round(milliseconds);
}

/** The broker's percentage of a core and its publish rate, over one window. */
async function measure(broker) {
  const read = async () => {
    const { publish } = (await broker.api('GET', 'overview')).message_stats;
    const fields = readFileSync(`/proc/${broker.pid}/stat`, 'utf8').split(' ');
    return { ticks: Number(fields[13]) + Number(fields[14]), publish, seconds: performance.now() / 1000 };
  };
  const before = await read();
  await sleep(WINDOW_SECONDS * 1000);
  const after = await read();
  const perSecond = (name) => (after[name] - before[name]) / (after.seconds - before.seconds);
  return `${perSecond('ticks').toFixed(1)} % of a core at ${Math.round(perSecond('publish'))} messages/s`;
}

async function compare(broker, context) {
  for (let round = 0; round < 2; round++) {
    console.log(`no console:   ${await measure(broker)}`);
    const pages = [];
    for (const hash of OPEN) {
      // A context of its own is another browser, with its own limit of connections.
      pages.push(await browser.newPage({ storageState: await context.storageState() }));
      await pages.at(-1).goto(`${broker.url}#/${hash}`);
    }
    await sleep(5000);
    console.log(`ten consoles: ${await measure(broker)}`);
    for (const page of pages) await page.close();
    await sleep(3000);
  }
}

const broker = new Broker();
await broker.start(`connections_max = ${2 * CONNECTIONS}`);
const browser = await chromium.launch(config.use.launchOptions);
let load;
try {
  await populate(broker);
  const context = await browser.newContext({ viewport: config.use.viewport });
  const login = await context.newPage();
  await login.goto(broker.url);
  for (const label of ['Username', 'Password']) await login.getByLabel(label).fill('guest');
  await login.keyboard.press('Enter');
  await login.getByRole('heading', { name: 'Overview' }).waitFor();
  await login.close();

  const options = ['--uri', `amqp://guest:guest@127.0.0.1:${broker.ports.amqp}/%2f`, '--rate', RATE, '--seconds', 3600];
  load = spawn(process.env.MENZIL_BINARY, ['bench', 'amqp', ...options], { stdio: 'ignore' });
  await sleep(10_000);
  for (const hash of PAGES) {
    const times = [];
    for (let run = 0; run < 3; run++) times.push(await timeToUsable(context, `${broker.url}#/${hash}`));
    console.log(
      `${times
        .sort((a, b) => a - b)
        .join(' ')
        .padEnd(16)} ms  #/${hash}`,
    );
  }
  if (load.exitCode !== null) throw new Error('the load generator failed');
  await compare(broker, context);
  // The cost of the load varies by more than that of the consoles, so they are also measured alone.
  load.kill();
  await sleep(10_000);
  await compare(broker, context);
} finally {
  load?.kill();
  await browser.close();
  await broker.close();
}
