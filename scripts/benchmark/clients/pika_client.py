"""The measures of lapin-measures.rs through pika, with its default settings. Prints one JSON object.

Usage: pika_client.py URI SECONDS [QUEUE-TYPE]

It uses pika's asyncio adapter, because BlockingConnection cannot pipeline confirms.
"""

import asyncio
import json
import os
import statistics
import sys
from collections.abc import Awaitable, Callable
from time import perf_counter
from typing import Any

import pika  # type: ignore[import-not-found]
from pika.adapters.asyncio_connection import AsyncioConnection  # type: ignore[import-not-found]

URI, SECONDS, QUEUE = sys.argv[1], float(sys.argv[2]), f"bench.pika.{os.getpid()}"
WINDOW, BACKLOG, BODY = 1000, 10_000, b"m" * 100
BATCH = 100  # Publishes between two turns of the event loop, which does the writing.
TRANSIENT, PERSISTENT = (pika.BasicProperties(delivery_mode=mode) for mode in (1, 2))


def fail(*reasons: object) -> None:
    sys.exit(f"pika: {reasons[-1]!r}")


async def call(method: Callable[..., Any], *arguments: object, callback: str = "callback", **options: object) -> Any:
    done = asyncio.get_running_loop().create_future()
    method(*arguments, **{callback: done.set_result}, **options)
    return await done


async def open_channel() -> Any:
    connection = await call(AsyncioConnection, pika.URLParameters(URI), callback="on_open_callback",
                            on_open_error_callback=fail)
    channel = await call(connection.channel, callback="on_open_callback")
    channel.add_on_close_callback(fail)
    return channel


class Flow:
    """A publisher whose messages are done when they are confirmed, or when they are delivered."""

    def __init__(self, channel: Any, properties: Any) -> None:
        self.channel, self.properties = channel, properties
        self.published = self.done = 0
        self.progress = asyncio.Event()
        self.confirmed_up_to = 0
        self.confirmed_later: set[int] = set()

    def on_confirm(self, frame: Any) -> None:
        if not isinstance(frame.method, pika.spec.Basic.Ack):
            fail("a message was refused")
        if frame.method.multiple or frame.method.delivery_tag == self.confirmed_up_to + 1:
            self.confirmed_up_to = frame.method.delivery_tag
            self.confirmed_later = {tag for tag in self.confirmed_later if tag > self.confirmed_up_to}
        else:
            self.confirmed_later.add(frame.method.delivery_tag)
        self.done = self.confirmed_up_to + len(self.confirmed_later)
        self.progress.set()

    def on_delivery(self, *_: object) -> None:
        self.done += 1
        self.progress.set()

    def publish(self) -> None:
        self.channel.basic_publish("", QUEUE, BODY, self.properties)
        self.published += 1

    async def wait(self, pending_max: int) -> None:
        while self.published - self.done > pending_max:
            self.progress.clear()
            await self.progress.wait()

    async def pipeline(self, window: int, end: float) -> None:
        while perf_counter() < end:
            for _ in range(min(BATCH, window - self.published + self.done)):
                self.publish()
            await asyncio.sleep(0)
            await self.wait(window - 1)
        await self.wait(0)


async def confirming(properties: Any) -> Flow:
    flow = Flow(await open_channel(), properties)
    await call(flow.channel.confirm_delivery, flow.on_confirm)
    return flow


async def delivering(measure: Callable[[Flow], Awaitable[float]]) -> float:
    flow, consumer = Flow(await open_channel(), TRANSIENT), await open_channel()
    await call(consumer.basic_consume, QUEUE, flow.on_delivery, auto_ack=True, consumer_tag="c")
    figure = await measure(flow)
    await call(consumer.basic_cancel, "c")
    return figure


async def p50(flow: Flow) -> float:
    end, times = perf_counter() + SECONDS, []
    while (sent := perf_counter()) < end:
        flow.publish()
        await flow.wait(0)
        times.append(perf_counter() - sent)
    return statistics.median(times) * 1e6


async def rate(flows: list[Flow], window: int = WINDOW) -> float:
    began = perf_counter()
    await asyncio.gather(*(flow.pipeline(window, began + SECONDS) for flow in flows))
    return sum(flow.done for flow in flows) / (perf_counter() - began)


async def main() -> None:
    setup = await open_channel()
    await call(setup.queue_declare, QUEUE, durable=True, arguments=dict(zip(["x-queue-type"], sys.argv[3:])))
    figures = {
        "end_to_end_p50_us": await delivering(p50),
        "end_to_end_per_second": await delivering(lambda flow: rate([flow], BACKLOG)),
        "confirm_p50_us": await p50(await confirming(PERSISTENT)),
        "pipelined_confirms_per_second": await rate([await confirming(TRANSIENT)]),
        "durable_1_per_second": await rate([await confirming(PERSISTENT)]),
        "durable_8_per_second": await rate([await confirming(PERSISTENT) for _ in range(8)]),
    }
    await call(setup.queue_delete, QUEUE)
    print(json.dumps(figures))


if __name__ == "__main__":
    asyncio.run(main())
