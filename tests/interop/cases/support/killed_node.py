"""The `node` fixture of mqtt_node, ended by SIGKILL: a clean stop waits seconds for clients that are still open."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from mqtt_node import Node, node as stopped_node  # noqa: F401


@pytest.fixture
def node(stopped_node: Callable[..., Node]) -> Iterator[Callable[..., Node]]:  # noqa: F811
    started: list[Node] = []

    def start(*arguments: Any, **settings: Any) -> Node:
        started.append(stopped_node(*arguments, **settings))
        return started[-1]

    yield start
    for one in started:
        one.kill9()
