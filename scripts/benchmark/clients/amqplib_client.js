// The measures of lapin-measures.rs through amqplib, with its default settings. Prints one JSON object.
//
// Usage: node amqplib_client.js URI SECONDS [QUEUE-TYPE]

const amqp = require("amqplib");

const [uri, seconds, queueType] = process.argv.slice(2);
const MILLISECONDS = 1000 * seconds, QUEUE = `bench.amqplib.${process.pid}`;
const WINDOW = 1000, BACKLOG = 10000, BODY = Buffer.alloc(100, "m");

// A publisher whose messages are done when they are confirmed, or when they are delivered.
class Flow {
  published = 0;
  done = 0;
  wake = () => {};

  constructor(channel, persistent) {
    this.channel = channel;
    this.options = { persistent };
  }

  settle = (error) => {
    if (error) throw error;
    this.done++;
    this.wake();
  };

  publish() {
    // A channel without confirms ignores the callback.
    this.channel.sendToQueue(QUEUE, BODY, this.options, this.settle);
    this.published++;
  }

  async wait(pendingMax) {
    while (this.published - this.done > pendingMax) await new Promise((resolve) => (this.wake = resolve));
  }

  async pipeline(window, end) {
    while (performance.now() < end) {
      while (this.published - this.done < window) this.publish();
      await this.wait(window - 1);
    }
    await this.wait(0);
  }
}

const openChannel = async () => (await amqp.connect(uri)).createChannel();
const confirming = async (persistent) => new Flow(await (await amqp.connect(uri)).createConfirmChannel(), persistent);

async function delivering(measure) {
  const flow = new Flow(await openChannel(), false), consumer = await openChannel();
  await consumer.consume(QUEUE, () => flow.settle(), { noAck: true, consumerTag: "c" });
  const figure = await measure(flow);
  await consumer.cancel("c");
  return figure;
}

async function p50(flow) {
  const end = performance.now() + MILLISECONDS, times = [];
  for (let sent; (sent = performance.now()) < end; ) {
    flow.publish();
    await flow.wait(0);
    times.push(performance.now() - sent);
  }
  return 1000 * times.sort((a, b) => a - b)[times.length >> 1];
}

async function rate(flows, window = WINDOW) {
  const began = performance.now();
  await Promise.all(flows.map((flow) => flow.pipeline(window, began + MILLISECONDS)));
  return (1000 * flows.reduce((sum, flow) => sum + flow.done, 0)) / (performance.now() - began);
}

async function main() {
  const setup = await openChannel();
  await setup.assertQueue(QUEUE, { durable: true, arguments: queueType ? { "x-queue-type": queueType } : {} });
  const figures = {
    end_to_end_p50_us: await delivering(p50),
    end_to_end_per_second: await delivering((flow) => rate([flow], BACKLOG)),
    confirm_p50_us: await p50(await confirming(true)),
    pipelined_confirms_per_second: await rate([await confirming(false)]),
    durable_1_per_second: await rate([await confirming(true)]),
    durable_8_per_second: await rate(await Promise.all(Array.from({ length: 8 }, () => confirming(true)))),
  };
  await setup.deleteQueue(QUEUE);
  process.stdout.write(`${JSON.stringify(figures)}\n`, () => process.exit());
}

main();
