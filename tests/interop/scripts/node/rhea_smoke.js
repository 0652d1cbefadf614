// rhea over AMQP 1.0: management, publish, consume, outcomes, drain, a dynamic queue and errors.
'use strict'

const assert = require('node:assert/strict')
const rhea = require('rhea')

const once = (emitter, name) => new Promise((resolve) => emitter.once(name, resolve))
const connect = (options) => rhea.create_container().connect({
  host: process.env.AMQP_HOST, port: process.env.AMQP_PORT, username: 'guest', password: 'guest', reconnect: false, ...options
})

async function sender (connection, options) {
  const link = connection.open_sender(options)
  await once(link, 'sendable')
  return link
}

async function send (link, message) {
  link.send(message)
  return (await once(link, 'settled')).delivery.remote_state
}

async function main () {
  const connection = connect({ idle_time_out: 5000 })
  const pair = { name: 'pair', snd_settle_mode: 1, properties: { paired: true }, source: '/management', target: '/management' }
  const session = connection.create_session()
  session.begin()
  const requests = session.open_sender(pair)
  await once(requests, 'sendable')
  const responses = session.open_receiver(pair)
  await once(responses, 'receiver_open')
  for (const [queue, limits] of [['rhea.work', {}], ['rhea.full', { 'x-max-length': 0, 'x-overflow': 'reject-publish' }]]) {
    requests.send({ message_id: queue, subject: 'PUT', to: `/queues/${queue}`, reply_to: '$me', body: { arguments: limits } })
    assert.equal((await once(responses, 'message')).message.subject, '201')
  }

  // More than one grant of credit, and a body of several frames.
  const work = await sender(connection, '/queues/rhea.work')
  const big = Buffer.alloc(500_000, 'b')
  for (let number = 0; number < 1500; number++) await send(work, { body: number })
  await send(work, { durable: true, body: rhea.message.data_section(big) })
  const reader = connection.open_receiver({ source: '/queues/rhea.work', autoaccept: false, credit_window: 0 })
  const got = []
  reader.on('message', (context) => got.push(context))
  reader.drain = true
  reader.add_credit(2000)
  await once(reader, 'receiver_drained')
  const last = got.pop()
  assert.deepEqual(got.map((one) => one.message.body), [...Array(1500).keys()])
  assert.ok(last.message.body.content.equals(big))
  got.forEach((one) => one.delivery.accept())
  await new Promise(setImmediate)
  last.delivery.release()
  reader.drain = false
  reader.add_credit(1)
  assert.equal((await once(reader, 'message')).message.first_acquirer, false)

  const anonymous = await sender(connection, { target: {} })
  assert.ok(rhea.message.is_released((await send(anonymous, { to: '/queues/none', body: 1 })).described()))
  assert.equal((await send(anonymous, { to: '/queues/rhea.full', body: 1 })).error.info.reason, 'maxlen')
  const replies = connection.open_receiver({ source: { dynamic: true } })
  await once(replies, 'receiver_open')
  anonymous.send({ to: replies.source.address, body: 'reply' })
  assert.equal((await once(replies, 'message')).message.body, 'reply')

  const missing = connection.open_sender('/exchanges/none')
  assert.equal((await once(missing, 'sender_error')).sender.error.condition, 'amqp:not-found')
  connection.close()
  await once(connection, 'connection_close')
  const refused = connect({ password: 'wrong' }).on('disconnected', () => {})
  assert.equal((await once(refused, 'connection_error')).error.condition, 'amqp:unauthorized-access')
}

process.exitCode = 1
main().then(() => process.exit(0), (error) => {
  console.error(error)
  process.exit(1)
})
