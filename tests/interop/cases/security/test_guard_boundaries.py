"""The readers' budget, the check of options and the choice of a CA, in their less common cases."""

import contextlib
import time

import pytest

import costly_inputs as costly
from command_line import Ctl
from mqtt_node import node  # noqa: F401
from support.authorities import CA, LEAF, is_admitted, tls_node
from support.messages import payloads, user
from support.reader_budget import BINARY, EVICTED, MIB, readers, site  # noqa: F401
from tls_fixtures import openssl

TAKE = {"count": 1, "ackmode": "ack_requeue_false"}


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_deletion_that_waits_spares_newer_messages(site, readers, until, is_replaced):
    site.queue("large", BINARY * 26)
    site.queue("q", "old")
    readers.open(site.api, "queues/%2F/large/get", TAKE)
    until(readers.read)
    with contextlib.closing(costly.begin(site.api, "queues/%2F/q/delete-messages", {})) as deleting:
        until(lambda: any(one["action"] == "messages.deleted" for one in site.api.get("audit")))
        # After 2 s the client may have left.
        time.sleep(3)
        if is_replaced:
            site.api.delete("queues/%2F/q")
        site.queue("q", "new")
        readers.close()
        assert deleting.getresponse().status == 503
    assert payloads(site.api, "q") == (["new"] if is_replaced else ["old", "new"])


def test_responses_with_removed_messages_limit_only_further_gets(site, readers, until):
    site.queue("q", "a")
    for name in "ada", "bob":
        site.queue(name, BINARY * 26)
    for name in "ada", "bob":
        readers.open(user(site.api, name, read=".*"), f"queues/%2F/{name}/get", TAKE)
        until(lambda: readers.read() == [200] * len(readers.received))
    assert site.api.request("POST", "queues/%2F/q/get", TAKE).status == 503
    assert payloads(site.api, "q") == ["a"]
    assert site.api.post("queues/%2F/q/delete-messages", {})["affected"] == 1


def test_streamed_documents_count_until_they_are_sent(site, readers, until):
    costly.store(site.node, {"text": "x" * MIB})
    readers.open(site.api, f"{costly.COLLECTION}/find", {}, count=60)
    until(lambda: EVICTED in site.node.logged() or len(readers.read()) == 60, limit=60)
    assert EVICTED in site.node.logged()


def test_a_deletion_accepts_the_object_that_it_deletes(site):
    for at, body in [("vhosts/v", {}), ("queues/%2F/q%22", {"durable": True}), ("exchanges/%2F/x", {"type": "direct"}),
                     ("policies/%2F/p", {"pattern": "^a", "definition": {"max-length": 1}})]:
        site.api.put(at, body)
        shown = site.api.get(at)
        assert site.api.request("DELETE", at, shown | {"name": "other"}).status == 400
        answer = site.api.request("DELETE", at, shown)
        assert answer.status == 204, answer


def test_a_purge_refuses_a_selection_that_does_not_repeat_its_path(site):
    site.queue("q", "a")
    for query, body in [("vhost=test", None), ("vhost=q", None), ("name=other", None), ("routing_key=a", None),
                        ("", {"headers": {"a": 1}}), ("", {"properties": {"type": "a"}}), ("", '["123"]')]:
        assert site.api.request("DELETE", f"queues/%2F/q/contents?{query}", body).status == 400, (query, body)
    assert payloads(site.api, "q") == ["a"]
    assert site.api.request("DELETE", "queues/%2F/q/contents?vhost=%2F", r'{"vhost": "\/"}').status == 204


def test_commands_that_lock_out_all_clients_refuse_a_virtual_host(node):
    ctl = Ctl(node())
    for command in "stop_app", "suspend_listeners":
        assert "--vhost" in ctl(command, "-p", "test", code=64)


def test_an_export_cannot_be_watched(site):
    for path in "/api/definitions", "/api/queues/%2F/q/export":
        assert site.api.request("HEAD", "live", watch=path).status == 400


def test_a_trace_of_a_shared_subscription_is_referred_to_its_filter(site):
    answer = site.api.request("POST", "message-traces/%2F", {"kind": "queue", "name": "mqtt.share/g/a"})
    assert answer.status == 400 and "topic filter" in answer.json["reason"]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("issuers")
    for name, subject, key, issuer, days, extensions in [
        ("valid", "root", "valid", None, 9, CA), ("expired", "root", "valid", None, -1, CA),
        ("namesake", "root", "namesake", None, 9, CA), ("expired_namesake", "root", "namesake", None, -1, CA),
        ("middle", "middle", "middle", "valid", 9, CA), ("below", "device", "below", "middle", 9, LEAF),
        ("server", "server", "server", "valid", 9, LEAF), ("of_server", "guest", "of_server", "server", 9, LEAF),
        ("device", "device", "device", None, 9, "keyUsage=digitalSignature"),
        ("of_device", "guest", "of_device", "device", 9, LEAF),
        ("pinned", "pinned", "pinned", None, 9, "extendedKeyUsage=clientAuth"),
        ("of_pinned", "guest", "of_pinned", "pinned", 9, LEAF),
        ("signer", "signer", "signer", None, 9, "basicConstraints=CA:TRUE\nkeyUsage=digitalSignature"),
        ("of_signer", "guest", "of_signer", "signer", 9, LEAF),
    ]:
        if key == name:
            openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "group:P-256", "-out", f"{key}.key", cwd=folder)
        (folder / "extensions").write_text(extensions)
        signer = ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key"] if issuer else ["-key", f"{key}.key"]
        openssl("x509", "-req", *signer, "-days", str(days), "-out", f"{name}.pem", "-extfile", "extensions",
                input=openssl("req", "-new", "-key", f"{key}.key", "-subj", f"/CN={subject}", cwd=folder), cwd=folder)
    return folder


@pytest.mark.parametrize(("listed", "client", "expected"), [
    ("server", "of_server", False), ("device", "of_device", False), ("device", "device", True),
    ("pinned", "of_pinned", False), ("pinned", "pinned", True), ("signer", "of_signer", False),
    ("middle expired_namesake", "below", True), ("middle expired namesake", "below", False)])
def test_only_a_ca_whose_own_root_is_valid_issues_certificates(node, files, tmp_path, listed, client, expected):
    bundle = tmp_path / "bundle.pem"
    bundle.write_text("".join((files / f"{name}.pem").read_text() for name in listed.split()))
    assert is_admitted(tls_node(node, files, tls_client_ca=bundle), files, client) == expected


def test_a_selection_is_refused_although_its_value_is_in_the_path(site):
    site.queue("q", "a")
    for target in "queues/%2F/q/contents?exchange=q", "connections/username/app?vhost=app":
        assert site.api.request("DELETE", target).status == 400
    assert payloads(site.api, "q") == ["a"]
    assert site.api.request("DELETE", "queues/%2F/q/contents?queue=q").status == 204


def test_a_control_alias_refuses_the_options_of_other_operations(site):
    site.api.put("policies/%2F/p", {"pattern": "^a", "definition": {"max-length": 1}})
    for query, more in ("vhost=app", {}), ("", {"vhosts": ["app"]}), ("", {"queue": "a"}):
        assert site.api.request("POST", f"control/clear-policy?{query}", {"name": "p"} | more).status == 400
    assert site.api.request("POST", "control/clear-policy?vhost=", {"name": "p"}).json == {"cleared": "p"}
