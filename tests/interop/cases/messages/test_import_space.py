"""An import is all or nothing, however much disk space there is."""

import contextlib
import os
import threading

import pytest

from test_full_disk import Publisher, declare, node, small_disk  # noqa: F401

PENDING = b"menzil_journal_pending_bytes "


def definitions(count):
    names = [f"imported-{number}" for number in range(count)]
    return {
        "users": [{"name": "ada", "password_hash": "", "tags": "management"}],
        "vhosts": [{"name": "new"}],
        "queues": [{"vhost": "new", "name": name, "durable": True} for name in names],
        "bindings": [{"vhost": "new", "source": "amq.direct", "destination": name, "destination_type": "queue",
                      "routing_key": name} for name in names[::10]],
    }


def leave_free(disk, free_bytes):
    space = os.statvfs(disk)
    # The broker may take some of it first.
    with contextlib.suppress(OSError):
        (disk / "ballast").write_bytes(bytes(max(0, space.f_bavail * space.f_frsize - free_bytes)))


def imported(broker):
    """Numbers of users, virtual hosts and queues that came from `definitions`."""
    api = broker.api()
    queues = api.get("queues", page=1, page_size=1, name="imported-")["filtered_count"]
    return len(api.get("users")) - 1, len(api.get("vhosts")) - 1, queues


@pytest.mark.parametrize("free_mib, count, statuses", [
    (0, 5000, {503}), (2, 5000, {503}), (4, 5000, {204, 503}), (8, 5000, {204, 503}), (16, 5000, {204, 503}),
    (16, 2000, {204}),
])
def test_an_import_is_all_or_nothing(node, small_disk, free_mib, count, statuses):
    leave_free(small_disk, free_mib << 20)
    status = node.api().request("POST", "definitions", definitions(count)).status
    expected = (1, 1, count) if status == 204 else (0, 0, 0)
    assert imported(node) == expected and status in statuses
    node.crash()
    assert imported(node) == expected


def is_committing(api):
    [line] = [line for line in api.request("GET", "/metrics").body.splitlines() if line.startswith(PENDING)]
    return float(line.split()[-1]) > 100_000


def test_an_import_that_has_begun_ends_though_the_disk_fills(node, small_disk, until):
    declare(node)
    api, publisher, answers = node.api(), Publisher(node), []
    importer = threading.Thread(target=lambda: answers.append(api.request("POST", "definitions", definitions(2500))))
    with node.fault("fdatasync", "delay_enter=200ms"):
        importer.start()
        until(lambda: answers or is_committing(api), pause=0.01)
        leave_free(small_disk, 0)
    publisher.fill()
    importer.join()
    assert answers[0].status == 204 and imported(node) == (1, 1, 2500)
    publisher.conn.abort()


def test_a_file_whose_objects_exist_needs_no_space_at_a_start(node, small_disk, tmp_path):
    api = node.api()
    api.post("definitions", definitions(500))
    (tmp_path / "all.json").write_bytes(api.request("GET", "definitions").body)
    declare(node)
    leave_free(small_disk, 0)
    publisher = Publisher(node)
    publisher.fill()
    publisher.conn.abort()
    node.settings = ["--definitions", tmp_path / "all.json"]
    node.crash()
    assert imported(node) == (1, 1, 500)
