"""`menzil ctl purge_queues` and `delete_queues`."""

from command_line import Ctl, menzil
from management import message, path
from mqtt_node import node  # noqa: F401


def lengths(api):
    return {one["name"]: one["messages"] for one in api.get("queues/%2F")}


def declare(api, name, count, **arguments):
    api.put(path("queues", "/", name), {"durable": True, "arguments": arguments})
    for _ in range(count):
        api.post("exchanges/%2F/amq.default/publish", message(name))


def test_only_the_matching_queues_change_and_only_after_yes(node):
    own = node()
    api, ctl = own.api(), Ctl(own)
    for name, count in ("test.a", 2), ("test.b/?", 3), ("test.empty", 0), ("orders", 1):
        declare(api, name, count)
    declare(api, "test.stream", 1, **{"x-queue-type": "stream"})
    before = lengths(api)
    assert "3 queues and 5 messages would be purged" in ctl("purge_queues", r"^test\.", code=64)
    assert "4 queues and 6 messages would be deleted" in ctl("delete_queues", r"^test\.", code=64)
    assert "invalid pattern" in ctl("delete_queues", "(", "--yes", code=64)
    assert "no vhost" in ctl("delete_queues", ".", "--yes", "-p", "absent", code=65)
    assert "No queue" in ctl("delete_queues", "absent", "--yes")
    assert lengths(api) == before

    assert ctl.rows("delete_queues", r"^test\.[ae]", "--if-empty", "--yes") == [
        ["test.a", "2", "skipped: it has messages"], ["test.empty", "0", "deleted"]]
    assert ctl.rows("purge_queues", r"^test\.", "--yes") == [
        ["test.a", "2", "purged"], ["test.b/?", "3", "purged"], ["test.stream", "1", "skipped: it is a stream"]]
    assert lengths(api) == {"test.a": 0, "test.b/?": 0, "test.stream": 1, "orders": 1}

    api.put("users/ada", {"password": "pw", "tags": "management"})
    api.put("permissions/%2F/ada", {"configure": r"^test\.[bs]", "write": "", "read": ""})
    url = "http://ada:pw@{}:{}".format(*own.place("http"))
    complaint = menzil("ctl", "--url", url, "delete_queues", "test", "--yes", code=69)
    assert "1 of 3 queues could not be deleted" in complaint
    assert lengths(api) == {"test.a": 0, "orders": 1}
