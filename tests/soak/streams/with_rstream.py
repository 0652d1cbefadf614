"""rstream on localhost: deduplication, compression, filters, stored offsets and a super stream."""

import asyncio
from typing import Any

import rstream  # type: ignore[import-not-found]

LOGIN = {"host": "localhost", "username": "guest", "password": "guest"}
FIRST = rstream.ConsumerOffsetSpecification(rstream.OffsetType.FIRST, None)


def message(number: int) -> Any:
    made = rstream.AMQPMessage(body=b"%d" % number, application_properties={"key": str(number % 3)})
    made.publishing_id = number + 1
    return made


async def key_of(message: Any) -> str:
    return str(message.application_properties["key"])


async def read(consumer: Any, count: int, *stream: str, **options: Any) -> list[int]:
    found: asyncio.Queue[int] = asyncio.Queue()
    async with consumer:
        await consumer.subscribe(*stream, callback=lambda one, _: found.put_nowait(int(bytes(one.body))),
                                 decoder=rstream.amqp_decoder, offset_specification=FIRST, **options)
        return [await asyncio.wait_for(found.get(), 60) for _ in range(count)]


async def activate(_is_active: bool, _context: Any) -> Any:
    return rstream.OffsetSpecification(rstream.OffsetType.OFFSET, 0)


async def main() -> None:
    async with rstream.Producer(**LOGIN) as producer:
        await producer.create_stream("plain")
        for number in 0, 1, 2, 1, 2, 3:
            await producer.send_wait("plain", message(number), publisher_name="once")
    async with rstream.Producer(**LOGIN) as producer:
        await producer.send_sub_entry("plain", list(map(message, range(4, 10))), rstream.CompressionType.Gzip)
        assert await read(rstream.Consumer(**LOGIN), 10, "plain") == list(range(10))
    async with rstream.Consumer(**LOGIN) as consumer:
        await consumer.store_offset("plain", "audit", 7)
        assert await consumer.query_offset("plain", "audit") == 7

    async with rstream.Producer(**LOGIN, filter_value_extractor=key_of) as producer:
        await producer.create_stream("filtered")
        for number in range(9):
            await producer.send_wait("filtered", message(number))
    wanted = rstream.FilterConfiguration(["1"], lambda _: True)
    assert await read(rstream.Consumer(**LOGIN), 3, "filtered", filter_input=wanted) == [1, 4, 7]

    partitions = rstream.SuperStreamCreationOption(3)
    async with rstream.SuperStreamProducer(**LOGIN, super_stream="super", routing_extractor=key_of,
                                           super_stream_creation_option=partitions) as producer:
        for number in range(30):
            await producer.send(message(number))
        group = {"single-active-consumer": "true", "name": "group", "super-stream": "super"}
        found = await read(rstream.SuperStreamConsumer(**LOGIN, super_stream="super"), 30, properties=group,
                           consumer_update_listener=activate)
    assert sorted(found, key=lambda number: number % 3) == sorted(range(30), key=lambda number: number % 3)


asyncio.run(main())
