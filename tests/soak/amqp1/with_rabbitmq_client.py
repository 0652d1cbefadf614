"""RabbitMQ's Python client of AMQP 1.0, against the port in the first argument."""

import sys
from collections.abc import Callable
from typing import Any

import rabbitmq_amqp_python_client as client  # type: ignore[import-not-found]

RELEASED = "RELEASED"
ENVIRONMENT = client.Environment(uri=f"amqp://guest:guest@127.0.0.1:{sys.argv[1]}/")


def connect() -> Any:
    connection = ENVIRONMENT.connection()
    connection.dial()
    return connection


def consume(queue: str, count: int, settle: Callable[[Any, Any, int], None] | None = None, options: Any = None) -> Any:
    found: list[Any] = []

    class Handler(client.AMQPMessagingHandler):
        def on_amqp_message(self, event: Any) -> None:
            found.append(event.message)
            (settle or (lambda context, event, _: context.accept(event)))(self.delivery_context, event, len(found))
            if len(found) == count:
                raise StopIteration

    connection = connect()
    try:
        connection.consumer(f"/queues/{queue}", Handler(), options).run()
    except StopIteration:
        connection.close()
    return found


def fails(words: str, action: Callable[[], object]) -> None:
    try:
        action()
    except (Exception, client.ValidationCodeException) as error:
        assert words in f"{error!r} {error}", repr(error)
    else:
        raise AssertionError(f"no error with {words}")


def retry_then_discard(context: Any, event: Any, number: int) -> None:
    if number == 1:
        context.requeue_with_annotations(event, {client.symbol("x-opt-why"): "busy"})
    else:
        context.discard(event)


management = connect().management()
management.declare_exchange(client.ExchangeSpecification("orders", exchange_type=client.ExchangeType.topic))
for specification in (client.ClassicQueueSpecification("dead"), client.StreamSpecification("log"),
                      client.QuorumQueueSpecification("work", dead_letter_exchange="", dead_letter_routing_key="dead"),
                      client.ClassicQueueSpecification("full", max_len=1, overflow_behaviour="reject-publish")):
    management.declare_queue(specification)
binding = management.bind(client.ExchangeToQueueBindingSpecification("orders", "work", "eu.*"))
publisher = connect().publisher()


def publish(address: str, body: bytes, **properties: Any) -> Any:
    message = client.Message(body=body, application_properties=properties)
    return publisher.publish(client.AddressHelper.message_to_address_helper(message, address)).remote_state


assert publish("/exchanges/orders/eu.new", b"order") == client.OutcomeState.ACCEPTED
fails(RELEASED, lambda: publish("/exchanges/orders/us.new", b"order"))
assert publish("/queues/full", b"1") == client.OutcomeState.ACCEPTED
fails("Rejected", lambda: publish("/queues/full", b"2"))
assert consume("work", 2, retry_then_discard)[1].annotations["x-opt-why"] == "busy"
assert bytes(consume("dead", 1)[0].body) == b"order"

for number in range(6):
    publish("/queues/log", b"%d" % number, n=number)
for filters, expected in [(client.StreamFilterOptions(sql="n % 2 = 1"), [b"1", b"3", b"5"]),
                          (client.StreamFilterOptions(application_properties={"n": 4}), [b"4"])]:
    options = client.StreamConsumerOptions(client.OffsetSpecification.first, filters)
    assert [bytes(one.body) for one in consume("log", len(expected), options=options)] == expected

replies = connect().consumer(consumer_options=client.ConsumerOptions(client.ConsumerSettleStrategy.DirectReplyTo))
assert publish(replies.address, b"reply") == client.OutcomeState.ACCEPTED

assert (management.queue_info("full").message_count, management.purge_queue("full")) == (1, 1)
management.unbind(binding)
fails(RELEASED, lambda: publish("/exchanges/orders/eu.new", b"order"))
fails("ErrPreconditionFailed", lambda: management.declare_queue(client.QuorumQueueSpecification("dead")))
fails("404", lambda: management.queue_info("none"))
fails("amqp:not-found", lambda: connect().publisher("/queues/none"))
for queue in "dead", "log", "work", "full":
    management.delete_queue(queue)
management.delete_exchange("orders")
