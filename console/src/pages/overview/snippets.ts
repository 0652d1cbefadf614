// Programs that send a first message. The browser tests run each of them.

export interface Target {
  host: string;
  amqpPort: number;
  mqttPort: number;
  /** The address of the console, with a final slash. */
  http: string;
  user: string;
  password: string;
  vhost: string;
}

export interface Snippet {
  title: string;
  install?: string;
  code: string;
}

/** Percent-encodes everything that could end a string in any of the languages. */
function encoded(text: string): string {
  return encodeURIComponent(text).replaceAll("'", '%27');
}

function quoted(text: string): string {
  return /^[\w:./@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

export function snippets({ host, amqpPort, mqttPort, http, user, password, vhost }: Target): Snippet[] {
  const url = `amqp://${encoded(user)}:${encoded(password)}@${host}:${amqpPort}/${encoded(vhost)}`;
  const curl = `curl -u ${quoted(`${user}:${password}`)}`;
  const mqttUser = vhost === '/' ? user : `${vhost}:${user}`;
  return [
    {
      title: 'Python',
      install: 'pip install pika',
      code: `import pika

connection = pika.BlockingConnection(pika.URLParameters("${url}"))
channel = connection.channel()
channel.queue_declare("hello", durable=True)
channel.confirm_delivery()
channel.basic_publish("", "hello", b"Hello", pika.BasicProperties(delivery_mode=2))
connection.close()`,
    },
    {
      title: 'Node.js',
      install: 'npm install amqplib',
      code: `import amqp from 'amqplib';

const connection = await amqp.connect('${url}');
const channel = await connection.createConfirmChannel();
await channel.assertQueue('hello', { durable: true });
channel.sendToQueue('hello', Buffer.from('Hello'), { persistent: true });
await channel.waitForConfirms();
await connection.close();`,
    },
    {
      title: 'MQTT',
      install: 'apt install mosquitto-clients',
      code: `mosquitto_pub -h ${host.replace(/[[\]]/g, '')} -p ${mqttPort} -u ${quoted(mqttUser)} -P ${quoted(password)} \\
  -t sensors/kitchen/temperature -m 21.5 -q 1 --retain`,
    },
    {
      title: 'curl',
      code: `${curl} -X PUT ${http}api/queues/${encoded(vhost)}/hello -d '{"durable": true}'
${curl} ${http}api/exchanges/${encoded(vhost)}/amq.default/publish \\
  -d '{"routing_key": "hello", "payload": "Hello", "payload_encoding": "string", "properties": {"delivery_mode": 2}}'`,
    },
  ];
}
