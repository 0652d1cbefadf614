// with_testcontainers.js MODULE IMAGE: sends a message through a Testcontainers module, and prints what arrives.
const assert = require("node:assert");
const { once } = require("node:events");
const { MosquittoContainer } = require("@testcontainers/mosquitto");
const { RabbitMQContainer } = require("@testcontainers/rabbitmq");
const amqp = require("amqplib");
const mqtt = require("mqtt");

async function rabbitmq(container) {
  const started = await container.start();
  const connection = await amqp.connect(started.getAmqpUrl());
  const channel = await connection.createConfirmChannel();
  await channel.assertQueue("orders");
  channel.sendToQueue("orders", Buffer.from("hello"));
  await channel.waitForConfirms();
  const message = await channel.get("orders");
  await connection.close();
  await started.stop();
  return message.content;
}

async function mosquitto(container) {
  const started = await container.start();
  const url = started.getConnectionString();
  if (url.includes(":secret@")) {
    await assert.rejects(mqtt.connectAsync(url.replace(":secret@", ":wrong@"), {}, false), /Connection refused/);
  }
  const client = await mqtt.connectAsync(url);
  await client.subscribeAsync("orders", { qos: 1 });
  const [[, payload]] = await Promise.all([once(client, "message"), client.publishAsync("orders", "hello", { qos: 1 })]);
  await client.endAsync();
  await started.stop();
  return payload;
}

const [name, image] = process.argv.slice(2);
const modules = {
  rabbitmq: () => rabbitmq(new RabbitMQContainer(image)),
  mosquitto: () => mosquitto(new MosquittoContainer(image)),
  "mosquitto-with-user": () => mosquitto(new MosquittoContainer(image).withUsername("app").withPassword("secret")),
};
modules[name]().then((body) => console.log(body.toString()));
