// As failover_client.py, with amqplib: HOST PORT NAME.
'use strict'

const amqp = require('amqplib')

const INTERVAL_MS = 10
const WINDOW = 20

function close (reason) {
  console.log('closed', String(reason))
  process.exit(0)
}

async function main () {
  const [host, port, name] = process.argv.slice(2)
  const connection = await amqp.connect(`amqp://${host}:${port}`, { noDelay: true })
  const channel = await connection.createConfirmChannel()
  for (const emitter of [connection, channel]) emitter.on('error', close).on('close', close)
  await channel.assertQueue(name, { arguments: { 'x-queue-type': 'quorum' } })
  await channel.bindQueue(name, 'amq.topic', name)
  await channel.prefetch(WINDOW)
  await channel.consume(name, (message) => {
    if (!message) close('the consumer was cancelled')
    console.log('delivered', String(message.content), Number(message.fields.redelivered))
    channel.ack(message)
  })
  let count = 0
  let unconfirmed = 0
  setInterval(() => {
    if (unconfirmed === WINDOW) return
    const number = ++count
    const sentAt = performance.now()
    unconfirmed++
    channel.publish('amq.topic', name, Buffer.from(String(number)), { persistent: true }, (error) => {
      if (error) close(error)
      unconfirmed--
      console.log('confirmed', number, performance.now() - sentAt)
    })
  }, INTERVAL_MS)
}

process.stdin.on('end', () => process.exit(0)).resume()
main().catch(close)
