"""Qpid Proton over AMQP 1.0: publish, consume, outcomes, filters, request and reply, and errors."""

import os
import uuid
from collections.abc import Callable
from typing import Any

from proton import Delivery, Described, Message, ProtonException, symbol, ulong  # type: ignore[import-not-found]
from proton.reactor import AtMostOnce, Filter  # type: ignore[import-not-found]
from proton.utils import BlockingConnection, SyncRequestResponse  # type: ignore[import-not-found]

import rawamqp1

HOST, PORT = os.environ["AMQP_HOST"], int(os.environ["AMQP_PORT"])


def connect(password: str = "guest", **options: Any) -> Any:
    return BlockingConnection(f"amqp://{HOST}:{PORT}", timeout=60, user="guest", password=password,
                              allowed_mechs="PLAIN", allow_insecure_mechs=True, **options)


def fails(words: str, action: Callable[[], object]) -> None:
    try:
        action()
    except ProtonException as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"no error with {words}")


admin = rawamqp1.Conn.open((HOST, PORT)).session()
work = admin.declare("proton.work", {"x-queue-type": "quorum"})
full = admin.declare("proton.full", {"x-max-length": 0, "x-overflow": "reject-publish"})
log = admin.declare("proton.log", {"x-queue-type": "stream"})
conn = connect(heartbeat=5)

sent = [Message(body=body, id=uuid.uuid4(), durable=True, subject="s", properties={"n": 1}, inferred=True)
        for body in ("text", b"b" * 500_000, {"list": [1, None]}, [1.5, "sequence"])]
sender, receiver = conn.create_sender(work), conn.create_receiver(work, credit=2)
for message in sent:
    assert sender.send(message).remote_state == Delivery.ACCEPTED
for message in sent:
    got = receiver.receive()
    assert (got.body, got.id, got.properties, got.first_acquirer) == (message.body, message.id, {"n": 1}, True)
    receiver.accept()

sender.send(Message(body="again"))
receiver.receive()
receiver.release(delivered=False)
assert not receiver.receive().first_acquirer
receiver.reject()
receiver.close()
conn.create_sender(work, name="settled", options=AtMostOnce()).send(Message(body="once"))
assert conn.create_receiver(work, options=AtMostOnce()).receive().body == "once"

anonymous = conn.create_sender(None)
for address, state in (work, Delivery.ACCEPTED), ("/queues/none", Delivery.RELEASED), (full, Delivery.REJECTED):
    assert anonymous.send(Message(address=address, body=""), error_states=[]).remote_state == state

for number in range(5):
    anonymous.send(Message(address=log, body=number, properties={"n": number}))
filters = {symbol("offset"): Described(symbol("rabbitmq:stream-offset-spec"), "first"),
           symbol("sql-filter"): Described(ulong(0x120), "n > 2")}
reader = conn.create_receiver(log, credit=5, options=Filter(filters))
assert [reader.receive().body for _ in range(2)] == [3, 4]

# A request to the client's own dynamic queue is its own reply.
rpc = SyncRequestResponse(conn)
assert rpc.call(Message(address=rpc.reply_to, body="ping")).body == "ping"

fails("amqp:not-found", lambda: conn.create_sender("/queues/none"))
fails("amqp:invalid-field", lambda: conn.create_receiver("no-address"))
conn.close()
fails("amqp:unauthorized-access", lambda: connect("wrong"))
fails("amqp:not-found", lambda: connect(virtual_host="vhost:none").create_sender(work))
