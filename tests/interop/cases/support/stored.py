"""Looks into the files of a node's journal."""

import contextlib
from typing import Any


def journal_bytes(node: Any) -> bytes:
    """Returns the contents of the node's segments and checkpoints."""
    parts = []
    for path in node.data.iterdir():
        with contextlib.suppress(FileNotFoundError):
            if path.name.startswith(("segment-", "checkpoint-")):
                parts.append(path.read_bytes())
    return b"".join(parts)


def has_stored(node: Any, section: bytes) -> bool:
    """Whether the node's journal has an entry of that section of the catalog."""
    return section in journal_bytes(node)
