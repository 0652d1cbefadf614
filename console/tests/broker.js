// A real broker for one test.

import amqp from 'amqplib';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout } from 'node:timers/promises';

async function freeAddress() {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address();
  await once(server.close(), 'close');
  return `127.0.0.1:${port}`;
}

export class Broker {
  folder = mkdtempSync(join(tmpdir(), 'menzil-console-'));
  ports = { amqp: 0, mqtt: 0, http: 0 };
  log = '';
  #process;
  #cleanups = [];

  get pid() {
    return this.#process.pid;
  }

  get url() {
    return `http://127.0.0.1:${this.ports.http}/`;
  }

  /** Starts it with these settings in TOML; after `stop`, on the same ports and data. */
  async start(settings = '', flags = []) {
    const config = join(this.folder, 'menzil.toml');
    writeFileSync(config, settings);
    const listeners = Object.entries(this.ports).flatMap(([name, port]) => [`--${name}`, `127.0.0.1:${port}`]);
    const options = ['--config', config, '--data-dir', join(this.folder, 'data'), '--metrics', 'off', ...listeners];
    this.#process = spawn(process.env.MENZIL_BINARY, ['server', ...options, ...flags], { env: {} });
    this.#process.stderr.on('data', (text) => (this.log += text));
    for await (const line of createInterface(this.#process.stdout)) {
      if (!line.startsWith('menzil ready')) continue;
      for (const name in this.ports) this.ports[name] = Number(line.match(` ${name}=[\\d.]+:(\\d+)`)[1]);
      return;
    }
    throw new Error(`the broker did not start:\n${this.log}`);
  }

  /** Starts it as the first member of a cluster. */
  async found() {
    this.#clusterCommand('init', '--cluster', await freeAddress());
    await this.start();
    await this.#untilReady();
  }

  /** Starts it as a new member of that broker's cluster. */
  async join(member) {
    await this.start('', ['--cluster', await freeAddress(), '--join', member.#clusterCommand('token').trim()]);
    await this.#untilReady();
  }

  async #untilReady() {
    while (!(await this.request('GET', 'health/checks/ready-to-serve-clients')).ok) await setTimeout(100);
  }

  #clusterCommand(...words) {
    const all = ['cluster', ...words, '--data-dir', join(this.folder, 'data')];
    return execFileSync(process.env.MENZIL_BINARY, all, { encoding: 'utf8', env: {} });
  }

  async stop(signal = 'SIGKILL') {
    if (this.#process?.kill(signal)) await once(this.#process, 'exit');
  }

  async close() {
    for (const cleanup of this.#cleanups) cleanup();
    await this.stop();
    rmSync(this.folder, { recursive: true });
  }

  /** A request to `/api/PATH`, as guest unless a login is given. */
  request(method, path, body, login = 'guest:guest') {
    const headers = { Authorization: `Basic ${Buffer.from(login).toString('base64')}` };
    return fetch(`${this.url}api/${path}`, { method, headers, body: body && JSON.stringify(body) });
  }

  /** As `request`, for one that must succeed. Returns its JSON. */
  async api(method, path, body) {
    const response = await this.request(method, path, body);
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
    return text ? JSON.parse(text) : undefined;
  }

  /** Adds a user whose password is its name, with permissions in `/`. */
  async addUser(name, tags, { configure = '', write = '', read = '' } = {}) {
    await this.api('PUT', `users/${name}`, { password: name, tags });
    await this.api('PUT', `permissions/%2F/${name}`, { configure, write, read });
  }

  /** An amqplib channel in confirm mode, on its own named connection. */
  async channel(name = 'test', vhost = '/') {
    const url = `amqp://127.0.0.1:${this.ports.amqp}/${encodeURIComponent(vhost)}`;
    const connection = await amqp.connect(url, { noDelay: true, clientProperties: { connection_name: name } });
    const channel = await connection.createConfirmChannel();
    for (const emitter of [connection, channel]) emitter.on('error', () => {});
    return channel;
  }

  /** Repeats an action until the test ends or the returned function is called. */
  repeat(intervalMs, action) {
    const timer = setInterval(action, intervalMs);
    const stop = () => clearInterval(timer);
    this.#cleanups.push(stop);
    return stop;
  }
}
