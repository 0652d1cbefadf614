"""An operator cannot add messages to a blocked backlog, but can always take them out."""

from conftest import ready_count
from storage.test_backlog_blocks import flood, leave_headroom, node, small_disk  # noqa: F401
from support.message_imports import line, post
from support.replays import history


def test_moves_and_replays_stop_only_on_their_way_into_a_blocked_queue(node):
    api, culprit, other = node.api(), node.amqp("full", confirms=True), node.amqp("letters", confirms=True)
    post(api, "letters", [line("x", properties=history(("full", "")))])
    leave_headroom(node, 2048, 50)
    _, count = flood(culprit, "", "full")
    for action, body in ("replay", {"to": "queue"}), ("move", {"to": "full", "count": 1}):
        assert b"queue 'full' is using up" in api.request("POST", f"queues/%2F/letters/{action}", body).body, action
    assert ready_count(other, 1, "full") == count
    api.post("queues/%2F/full/move", {"to": "letters", "count": 1})
    assert ready_count(other, 1, "letters") == 2
