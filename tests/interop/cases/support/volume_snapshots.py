"""Snapshots of a server's data volume."""

import contextlib

from support.polling import until


def files_of(node):
    files = {}
    for path in node.data.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file():
                files[path] = path.read_bytes()
    return files


def take_snapshot(node):
    return until(lambda: (files := files_of(node)) == files_of(node) and files, "an unchanged directory")


def roll_back(node, snapshot):
    """Writes the files in place, so that the directory is not recognised as a copy."""
    for path in files_of(node).keys() - snapshot.keys():
        path.unlink()
    for path, content in snapshot.items():
        path.write_bytes(content)
