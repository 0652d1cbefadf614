"""The control socket: long paths, and the link that leads commands to it."""

import contextlib
import os

import pytest

from command_line import Ctl, menzil
from mqtt_node import Node


@contextlib.contextmanager
def running(data, link=""):
    with contextlib.closing(Node(data, ["segment_bytes=65536", f"socket_link={link}"])) as node:
        node.start()
        yield node


def through(link, *words):
    return menzil(*words, env=os.environ | {"MENZIL_SOCKET_LINK": str(link)})


def test_a_data_directory_with_a_long_path(tmp_path):
    link = tmp_path / "link"
    with running(tmp_path / ("d" * 200) / ("e" * 200), link) as node:
        Ctl(node)("add_vhost", "shop")
        menzil("stats", "--data-dir", node.data)
        assert "shop" in through(link, "ctl", "list_vhosts")
        node.crash()
        Ctl(node)("shutdown")
        assert node.process.wait(60) == 0 and not (node.data / "menzil.sock").exists()


def test_the_link_is_taken_over_only_from_a_stopped_server(tmp_path):
    link = tmp_path / "link"
    with running(tmp_path / "first", link) as first, running(tmp_path / "second", link) as second:
        Ctl(first)("add_vhost", "first")
        Ctl(second)("add_vhost", "second")
        assert "first" in through(link, "ctl", "list_vhosts")
        first.kill9()
        second.stop()
        assert "another server uses it" in second.logged()
        second.start()
        assert "second" in through(link, "ctl", "list_vhosts")
        through(link, "stats")


@pytest.mark.parametrize("is_link", [False, True])
def test_a_foreign_file_in_place_of_the_link_survives(tmp_path, is_link):
    link = notes = tmp_path / "notes"
    notes.write_text("mine")
    if is_link:
        link = tmp_path / "link"
        link.symlink_to(notes)
    with running(tmp_path / "data", link) as node:
        node.stop()
        assert "cannot create socket_link" in node.logged()
    assert link.read_text() == "mine"
