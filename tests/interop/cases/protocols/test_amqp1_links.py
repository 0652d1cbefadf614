"""AMQP 1.0: addresses, flow control, outcomes, the management node and streams."""

import time
import uuid

import pytest

from conftest import dead_letters_to
from rawamqp1 import (
    ACCEPTED, REJECTED, RELEASED, SETTLED, Array, Composite, Described, Int, Message, Raw, Symbol, Timestamp, UByte,
    ULong, encode, message, symbols,
)
from support.amqp1 import QUORUM, STREAM, bodies, ending, opened, queue, refusal, session, sql, start_at  # noqa: F401

NUMBERS = [b"%d" % number for number in range(10)]


def fill(session, address, contents=NUMBERS):
    sender = session.sender(address)
    assert [sender.publish(body) for body in contents] == [ACCEPTED] * len(contents)


def waiting(session, address):
    return session.manage("GET", address)[1]["message_count"]


def test_addresses_of_exchanges_queues_and_messages(session, name):
    exchange, first, second = name("x"), session.declare(name() + "%2F%20"), session.declare(name())
    assert session.manage("PUT", f"/exchanges/{exchange}", {}) == (204, None)
    for address, key in (first, ""), (second, "a/b"):
        binding = {"source": exchange, "destination_queue": session.manage("GET", address)[1]["name"]}
        assert session.manage("POST", "/bindings", binding | {"binding_key": key}) == (204, None)
    anonymous = session.sender(None)
    assert session.sender(f"/exchanges/{exchange}").publish(b"plain") == ACCEPTED
    assert session.sender(f"/exchanges/{exchange}/a%2Fb").publish(b"keyed", to=first) == ACCEPTED
    assert anonymous.publish(b"direct", to=first) == ACCEPTED
    assert anonymous.publish(b"both", to=f"/exchanges/{exchange}", annotations={"x-cc": ["a/b"]}) == ACCEPTED
    assert anonymous.publish(to=f"/exchanges/{exchange}/other") == anonymous.publish(to="/queues/none") == RELEASED
    for to, condition in (None, "precondition-failed"), ("q", "precondition-failed"), ("/exchanges/no", "not-found"):
        assert anonymous.publish(to=to).error.condition == f"amqp:{condition}"
    assert anonymous.publish(to=first, annotations={"x-cc": "a"}).error.condition == "amqp:invalid-field"
    assert bodies(session.receiver(first, 0).drain()) == [b"plain", b"direct", b"both"]
    assert bodies(session.receiver(second, 0).drain()) == [b"keyed", b"both"]
    number = anonymous.send(message(to="/exchanges/no"), settled=True)
    assert refusal(anonymous.outcome, number).info == {"delivery-tag": b"%d" % number}


def test_a_refused_attach_leaves_the_session_usable(session, opened, queue, name):
    locked = opened().session().declare(name(), exclusive=True)
    for attach, address, options, condition in [
        (session.sender, "/queues/none", {}, "not-found"), (session.receiver, "/queues/none", {}, "not-found"),
        (session.sender, "/exchanges/none", {}, "not-found"), (session.sender, "orders", {}, "invalid-field"),
        (session.sender, "/exchanges/a/b/c", {}, "invalid-field"), (session.receiver, None, {}, "invalid-field"),
        (session.receiver, "/exchanges/amq.topic/a", {}, "invalid-field"),
        (session.sender, "/management", {}, "invalid-field"), (session.receiver, locked, {}, "resource-locked"),
        (session.sender, "/exchanges/amq.rabbitmq.trace", {}, "unauthorized-access"),
        (session.sender, None, {"target": Composite("coordinator")}, "not-implemented"),
        (session.receiver, queue, {"unsettled": {b"tag": None}}, "not-implemented"),
        (session.receiver, queue, {"filters": {"sql-filter": Described(0x120, "a = 1")}}, "precondition-failed"),
    ]:
        assert ending(attach, address, **options) == ("detach", condition), address
    description = refusal(session.sender, "orders").description
    assert all(one in description for one in ("/queues/QUEUE", "amqp1_address_v1", "permit.amqp_address_v1"))
    fill(session, queue)


def test_a_rejection_names_the_queue_and_the_reason(session, name):
    full = session.declare(name(), {"x-max-length": 1, "x-overflow": "reject-publish"})
    sender = session.sender(full)
    numbers = [sender.send(message()) for _ in range(3)]
    outcomes = [sender.outcome(number) for number in numbers]
    assert [outcome.kind for outcome in outcomes] == ["accepted", "rejected", "rejected"]
    assert outcomes[2].error.info == {"queue": full.removeprefix("/queues/"), "reason": "maxlen"}


def test_credit_drain_and_echo(session, queue):
    fill(session, queue)
    receiver = session.receiver(queue, 3)
    assert [receiver.receive().body for _ in range(3)] == NUMBERS[:3]
    receiver.grant(0, echo=True)
    state = receiver.expect("flow")
    assert (state.delivery_count, state.link_credit, state.available, receiver.count) == (3, 0, 7, 3)
    # The client has not seen those three yet, so they count against this grant.
    session.flow(handle=receiver.handle, delivery_count=0, link_credit=4, echo=True)
    state = receiver.expect("flow")
    assert (state.delivery_count + state.link_credit, receiver.receive().body) == (4, b"3")
    assert bodies(receiver.drain(20)) == NUMBERS[4:] and (receiver.count, receiver.credit) == (24, 0)
    fill(session, queue, [b"later"])
    assert waiting(session, queue) == 1
    receiver.grant(2**32 - 1)
    assert receiver.receive().body == b"later"


def test_a_closed_window_holds_one_session_and_splits_no_order(opened, session, queue, name):
    conn, large = opened(max_frame_size=512), bytes(range(256)) * 20
    fill(session, queue, [large, b"small"])
    narrow, wide = conn.session(window=2), conn.session()
    receiver = narrow.receiver(queue, 0)
    receiver.grant(5, drain=True)
    other = session.declare(name())
    fill(session, other, [b"free"])
    assert wide.receiver(other).receive().body == b"free" and narrow.received == 2
    while receiver.count < 2:
        before = narrow.received
        narrow.sync()
        assert before < narrow.received <= before + 2
    assert receiver.expect("flow").next_outgoing_id == narrow.received
    assert all(len(one.payload) < 512 - 8 for one in conn.inbox)
    assert [receiver.receive().body for _ in range(2)] == [large, b"small"]


@pytest.mark.menzil_only
def test_a_settled_link_shares_a_small_window_with_a_busy_link(opened, session, queue, name):
    other = session.declare(name())
    fill(session, queue, NUMBERS * 6)
    narrow = opened().session(window=0)
    busy = narrow.receiver(queue, 10)
    settled = narrow.receiver(other, 10, snd_settle_mode=SETTLED)
    fill(session, other)
    narrow.window = 2
    while narrow.received < 40:
        busy.grant(10)
        narrow.sync()
    assert bodies(settled.received()) == NUMBERS


@pytest.mark.menzil_only
def test_a_ttl_of_0_discards_nothing_that_a_settled_link_has_credit_for(opened, session, name):
    address = session.declare(name(), {"x-message-ttl": 0})
    narrow = opened().session(window=1)
    receiver = narrow.receiver(address, 100, snd_settle_mode=SETTLED)
    narrow.sync()
    fill(session, address)
    for body in NUMBERS:
        assert receiver.receive().body == body
        narrow.flow()


def test_a_publisher_never_runs_out_of_credit_and_numbers_wrap(opened, queue):
    session = opened().session(next_outgoing_id=2**32 - 700)
    sender = session.sender(queue, initial_delivery_count=2**32 - 900)
    numbers = [sender.send(message(b"%d" % number)) for number in range(5000)]
    assert all(sender.outcome(number) == ACCEPTED for number in numbers)
    assert waiting(session, queue) == 5000


def test_frames_of_two_links_interleave_and_an_aborted_delivery_is_dropped(session, queue):
    first, second, large = session.sender(queue), session.sender(queue), bytes(range(251)) * 12_000
    whole = message(b"interleaved")
    first.send(whole[:9], more=True)
    assert second.outcome(second.send(message(large), size=70_001)) == ACCEPTED
    session.conn.send(Composite("transfer", handle=first.handle), 0, whole[9:])
    second.send(whole[:9], more=True)
    session.conn.send(Composite("transfer", handle=second.handle, aborted=True, more=True), 0, b"ignored")
    session.sent += 2
    assert second.publish(b"next") == ACCEPTED
    assert bodies(session.receiver(queue, 0).drain()) == [large, b"interleaved", b"next"]


def test_settlement_modes(session, queue):
    sender = session.sender(queue, snd_settle_mode=SETTLED)
    for body in NUMBERS[:2]:
        sender.send(message(body), settled=True)
    assert ending(sender.publish) == ("detach", "invalid-field")
    receiver = session.receiver(queue, 1, snd_settle_mode=SETTLED)
    assert receiver.receive().settled and not receiver.detach().error
    receiver = session.receiver(queue, rcv_settle_mode=1)
    delivery = receiver.receive()
    receiver.settle(delivery, settled=False)
    assert receiver.expect("disposition") == Composite("disposition", role=False, first=delivery.id, settled=True,
                                                       state=ACCEPTED)
    receiver.detach()
    assert (delivery.body, delivery.settled, waiting(session, queue)) == (b"1", False, 0)


def test_a_range_settles_the_deliveries_of_several_links(session, queue, name):
    other = session.declare(name())
    fill(session, queue, NUMBERS[:3])
    fill(session, other, NUMBERS[3:6])
    links = [session.receiver(address, 0) for address in (queue, other)]
    got = [one for link in links for one in link.drain()]
    links[0].settle(got[1], last=got[4].id)
    links[0].settle(got[2], RELEASED, last=got[3].id)
    links[0].settle(got[5], Composite("received", section_number=0, section_offset=0), settled=False)
    session.send("end")
    session.conn.expect("end")
    again = session.conn.session()
    assert [bodies(again.receiver(address, 0).drain()) for address in (queue, other)] == [[b"0"], [b"5"]]


def modified(failed=False, undeliverable=False, **annotations):
    return Composite("modified", delivery_failed=failed, undeliverable_here=undeliverable,
                     message_annotations=symbols({f"x-opt-{key}": value for key, value in annotations.items()}))


def test_outcomes_count_deliveries_and_dead_letter(session, name):
    letters = session.declare(dead := name())
    work = session.declare(name(), dead_letters_to(dead, **QUORUM, **{"x-delivery-limit": 2}))
    fill(session, work, [b"limit"])
    receiver, seen = session.receiver(work), []
    for outcome in RELEASED, None, modified(why="a"), modified(True, step=1), modified(True, why="b"), modified(True):
        delivery = receiver.receive()
        receiver.settle(delivery, outcome)
        seen.append((delivery.header.first_acquirer, delivery.header.delivery_count,
                     delivery.annotations.get("x-opt-why")))
    assert seen == [(True, 0, None), (False, 0, None), (False, 0, None), (False, 0, "a"), (False, 1, "a"),
                    (False, 2, "b")]
    for outcome in REJECTED, modified(undeliverable=True, why="c"):
        fill(session, work, [b"rejected"])
        receiver.settle(receiver.receive(), outcome)
    reader = session.receiver(letters)
    found = [reader.receive().annotations for _ in range(3)]
    assert [(one["x-opt-deaths"][0]["reason"], one.get("x-opt-why")) for one in found] == [
        ("delivery_limit", "b"), ("rejected", None), ("rejected", "c")]


def test_a_detach_is_no_failed_delivery_and_a_lost_connection_is(session, opened, name):
    fill(session, work := session.declare(name(), QUORUM), [b"x"])
    other = opened().session()
    receiver = other.receiver(work)
    receiver.receive()
    receiver.detach()
    assert other.receiver(work).receive().header.delivery_count == 0
    other.conn.abort()
    assert session.receiver(work).receive().header.delivery_count == 1


def test_annotations_outlast_a_delayed_retry_and_are_limited(session, name):
    retry = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 300}
    work = session.declare(name(), QUORUM | retry)
    fill(session, work)
    receiver = session.receiver(work)
    for delivery in [receiver.receive() for _ in NUMBERS]:
        receiver.settle(delivery, modified(why=delivery.body * 2000))
    again = [receiver.receive() for _ in NUMBERS]
    assert all(one.annotations["x-opt-why"] == one.body.decode() * 2000 for one in again)
    receiver.settle(again[0], modified(more="m" * 5000))
    assert ending(receiver.receive) == ("detach", "resource-limit-exceeded")


@pytest.mark.parametrize("protocol", ["1.0", "0-9-1"])
def test_annotations_of_modified_keep_their_types(session, conn, name, protocol):
    letters = session.declare(dead := name())
    work = session.declare(queue := name(), dead_letters_to(dead, **QUORUM))
    if protocol == "1.0":
        session.sender(work).publish(b"x", annotations={"x-opt-array": "old", "x-own": 1})
    else:
        conn.publish(conn.channel(), "", queue, b"x", {"headers": {"x-opt-array": "old", "x-own": 1}})
    values = {"array": Array([Symbol("a")]), "at": Timestamp(1234), "map": {"text": ULong(2**64 - 1), 7: [Symbol("b")]},
              "id": uuid.UUID(int=5), "replaced": [1]}
    receiver = session.receiver(work)
    receiver.settle(receiver.receive(), modified(**values))
    receiver.settle(receiver.receive(), modified(replaced="new"))
    receiver.settle(again := receiver.receive(), REJECTED)
    reader = session.receiver(letters, 1)
    for found in again, reader.receive():
        kept = {key: found.annotations[f"x-opt-{key}"] for key in values}
        assert encode(kept) == encode(values | {"replaced": "new"})
        assert (found.body, found.annotations["x-own"]) == (b"x", 1)
    reader.detach()
    headers = conn.call(conn.channel(), "basic.get", queue=dead, no_ack=True).props["headers"].plain()
    assert (headers["x-opt-array"], headers["x-opt-at"]) == (["a"], 1)


def test_the_delivery_time_of_modified_overrides_the_retry_delay(session, name):
    hour_ms, now_ms = 3_600_000, int(time.time() * 1000)
    for retry in {}, {"x-delayed-retry-type": "all", "x-delayed-retry-min": hour_ms}:
        work = session.declare(name(), QUORUM | retry)
        fill(session, work, NUMBERS[:4])
        receiver = session.receiver(work, 0)
        for delivery, at in zip(receiver.drain(), [Timestamp(now_ms + hour_ms), 2**63 - 1, -1, "soon"], strict=True):
            receiver.settle(delivery, modified(**{"delivery-time": at}))
        assert bodies(receiver.drain()) == ([] if retry else NUMBERS[2:4])
    fill(session, work, [b"soon"])
    [delivery] = receiver.drain()
    due_ms = int(time.time() * 1000) + 300
    receiver.settle(delivery, modified(**{"delivery-time": Timestamp(due_ms)}), settled=False)
    receiver.expect("disposition")
    # On a slow machine that time has passed before the broker sees it, and the retry delay applies.
    if time.time() * 1000 < due_ms:
        receiver.grant(1)
        assert receiver.receive().body == b"soon" and time.time() * 1000 >= due_ms - 50


def test_a_publishers_own_delivery_count_is_not_the_brokers(session, conn, name):
    for arguments, expected in ({}, [0, 0, 0]), (QUORUM, [0, 0, 1]):
        address = session.declare(queue := name(), arguments)
        conn.publish(conn.channel(), "", queue, b"x", {"headers": {"x-delivery-count": 1}})
        receiver, counts = session.receiver(address), []
        for outcome in RELEASED, modified(True), ACCEPTED:
            receiver.settle(delivery := receiver.receive(), outcome)
            counts.append(delivery.header.delivery_count)
        assert counts == expected


def test_the_history_of_a_dead_letter_has_its_last_time_and_converts_back(session, conn, name):
    work, copies = name(), name()
    address = session.declare(work, dead_letters_to(work))
    session.sender(address).publish(header={"ttl": 3_600_000})
    receiver = session.receiver(address)
    for _ in range(3):
        receiver.settle(receiver.receive(), REJECTED)
    transfer = receiver.expect("transfer")
    found = Message(transfer.payload)
    [death] = found.annotations["x-opt-deaths"]
    assert death["count"] == 3 and not any("menzil" in key for key in found.annotations)
    sender = session.sender(session.declare(copies))
    assert sender.outcome(sender.send(transfer.payload)) == ACCEPTED
    headers = conn.call(conn.channel(), "basic.get", queue=copies, no_ack=True).props["headers"].plain()
    assert "x-opt-deaths" not in headers and headers["x-death"] == [{
        "original-expiration": "3600000", "count": 3, "reason": "rejected", "queue": work,
        "time": death["first-time"] // 1000, "exchange": "", "routing-keys": [work]}]
    receiver.settle(Message(transfer.payload, transfer), REJECTED)
    [later] = (delivery := receiver.receive()).annotations["x-opt-deaths"]
    while later["last-time"] == death["last-time"] and later["count"] < 5000:
        receiver.settle(delivery, REJECTED)
        receiver.grant(1)
        [later] = (delivery := receiver.receive()).annotations["x-opt-deaths"]
    assert later["first-time"] == death["first-time"] and later["last-time"] > death["last-time"]


def test_the_last_time_advances_for_a_dead_letter_of_amqp_091(session, conn, name):
    work, channel = name(), conn.channel()
    address = session.declare(work, dead_letters_to(work))
    conn.call(channel, "confirm.select")
    conn.publish(channel, "", work, b"m", {"delivery_mode": 2, "headers": {"k": "v"}})
    conn.expect(channel, "basic.ack")
    receiver, times = session.receiver(address, 1), set()
    for count in range(5000):
        found = receiver.receive()
        assert (found.body, found.application) == (b"m", {"k": "v"})
        assert not any("menzil" in key for key in found.annotations)
        if count > 1:
            times.add(found.annotations["x-opt-deaths"][0]["last-time"])
        receiver.settle(found, REJECTED)
        if len(times) == 2:
            break
        receiver.grant(1)
    # The first time has whole seconds.
    assert any(one % 1000 for one in times)
    receiver.detach()
    conn.call(channel, "basic.consume", queue=work, no_ack=True)
    headers = conn.expect(channel, "basic.deliver").props["headers"].plain()
    assert set(headers["x-death"][0]) == {"count", "reason", "queue", "time", "exchange", "routing-keys"}
    assert not any("opt" in key for key in headers)


def test_the_received_time_converts_in_both_directions(session, conn, name):
    work, channel, at_ms = name(), conn.channel(), 1_700_000_000_123
    sender = session.sender(address := session.declare(work))
    for _ in range(2):
        sender.publish(annotations={"x-opt-rabbitmq-received-time": Timestamp(at_ms)})
    sender.publish(application={"timestamp_in_ms": at_ms})
    headers = conn.call(channel, "basic.get", queue=work, no_ack=True).props["headers"].plain()
    assert headers == {"timestamp_in_ms": at_ms}
    conn.publish(channel, "", work, b"", {"headers": headers})
    receiver = session.receiver(address)
    times = [receiver.receive().annotations.get("x-opt-rabbitmq-received-time") for _ in range(3)]
    assert times == [at_ms, None, at_ms] and isinstance(times[2], Timestamp)


def test_x_basic_annotations_stand_in_for_the_header(session, conn, name):
    sender = session.sender(session.declare(queue := name()))
    basic = {"x-basic-delivery-mode": UByte(2), "x-basic-priority": UByte(3), "x-basic-expiration": "3600000"}
    for header, annotations, expected in [
        ({}, basic, {"delivery_mode": 2, "priority": 3, "expiration": "3600000"}),
        ({"durable": False, "priority": 1, "ttl": 7_200_000}, basic,
         {"delivery_mode": 1, "priority": 1, "expiration": "7200000"}),
        ({}, {"x-basic-priority": 256, "x-basic-expiration": "soon"}, {"delivery_mode": 1}),
    ]:
        assert sender.publish(header=header, annotations=annotations) == ACCEPTED
        assert conn.call(conn.channel(), "basic.get", queue=queue, no_ack=True).props == expected


ODD_SECTIONS = [
    b"\x00\x53\x77\x40", b"\x00\x53\x75\xA0\x00", b"\x00\x53\x75\xB0\0\0\0\x01a",
    b"\x00\x53\x75\xA0\x01a\x00\x53\x75\xA0\x00\x00\x53\x75\xB0\0\0\0\x02bc",
    b"\x00\x80\0\0\0\0\0\0\0\x75\xA0\x01a", b"\x00\x53\x76\x45\x00\x53\x76\xC0\x02\x01\x41",
    b"\x00\x53\x73\xD0\0\0\0\x07\0\0\0\x03\x44\x40\x40\x00\x53\x74\xC1\x09\x02\xA1\x01c\x73\0\0\0A\x00\x53\x77\x43",
    encode(Described(0x75, bytes(3_000_000))),
]


@pytest.mark.parametrize("arguments", [{}, STREAM])
def test_the_bare_message_and_the_footer_survive_a_restart_byte_for_byte(opened, session, name, restart, arguments):
    address, footer = session.declare(name(), arguments), encode(Described(0x78, {Symbol("x-opt-sum"): ULong(7)}))
    sender = session.sender(address)
    for bare in ODD_SECTIONS:
        assert sender.publish(Raw(bare + footer), annotations={"x-opt-own": Array(["a"])}) == ACCEPTED
    restart()
    found = opened().session().receiver(address, 0, start_at("first") if arguments else None).drain()
    assert [(one.bare, one.footer) for one in found] == [(bare, footer) for bare in ODD_SECTIONS]
    assert all(isinstance(one.annotations["x-opt-own"], Array) for one in found)


def test_a_dynamic_queue_lives_as_long_as_its_link(session):
    receiver = session.receiver(None, terminus={"dynamic": True})
    address = receiver.attached.source.address
    sender = session.sender(address)
    assert sender.publish(b"x") == ACCEPTED and receiver.receive().body == b"x"
    receiver.detach()
    assert session.manage("GET", address)[0] == 404
    assert ending(sender.outcome, -1) == ("detach", "resource-deleted")
    target = session.sender(None, {"dynamic": True})
    assert target.publish(b"y") == ACCEPTED and waiting(session, target.attached.target.address) == 1


def test_direct_replies_from_both_protocols(session, opened, queue, conn):
    volatile = {"dynamic": True, "capabilities": Array(["rabbitmq:volatile-queue"]), "expiry_policy": "link-detach"}
    replies = session.receiver(None, terminus=volatile, snd_settle_mode=SETTLED)
    requests = session.sender(queue)
    for _ in range(2):
        requests.publish(b"?", reply_to=replies.attached.source.address)
    server = opened().session()
    reply_to = server.receiver(queue, 1).receive().properties.reply_to
    assert server.manage("GET", reply_to)[0] == 200
    assert server.sender(reply_to).publish(b"one") == ACCEPTED
    channel = conn.channel()
    request = conn.call(channel, "basic.get", queue=queue.removeprefix("/queues/"), no_ack=True)
    conn.publish(channel, "", request.props["reply_to"], b"two")
    assert [replies.receive().body for _ in range(2)] == [b"one", b"two"]
    replies.detach()
    assert server.sender(None).publish(to=reply_to) == RELEASED and server.manage("GET", reply_to)[0] == 404


def test_priorities_and_the_single_active_consumer(session, queue, name):
    low, high = session.receiver(queue), session.receiver(queue, properties=symbols({"rabbitmq:priority": Int(5)}))
    fill(session, queue)
    assert (len(high.drain()), low.drain()) == (10, [])
    single = session.declare(name(), QUORUM | {"x-single-active-consumer": True})
    first, second = session.receiver(single), session.receiver(single)
    assert [link.expect("flow").properties for link in (first, second)] == [
        {"rabbitmq:active": True}, {"rabbitmq:active": False}]
    first.detach()
    assert second.expect("flow").properties == {"rabbitmq:active": True}


def test_a_deleted_queue_detaches_its_links(session, queue):
    links = [session.sender(queue), session.receiver(queue)]
    assert session.manage("DELETE", queue) == (200, {"message_count": 0})
    assert [ending(link.receive) for link in links] == [("detach", "resource-deleted")] * 2


def test_a_message_too_large_for_its_receiver_stays_in_the_queue(session, queue):
    fill(session, queue, [bytes(2000)])
    assert ending(session.receiver(queue, max_message_size=1000).receive) == ("detach", "message-size-exceeded")
    assert waiting(session, queue) == 1


def test_the_management_node(session, name):
    queue, exchange = name(), name("x")
    status, found = session.manage("PUT", f"/queues/{queue}", {"arguments": QUORUM})
    assert (status, found["type"], found["durable"], found["arguments"]) == (201, "quorum", True, QUORUM)
    assert session.manage("PUT", f"/exchanges/{exchange}", {"type": "headers"})[0] == 204
    binding = {"source": exchange, "destination_queue": queue, "binding_key": "a b"}
    for number in 1, 2:
        assert session.manage("POST", "/bindings", binding | {"arguments": {"n": number}})[0] == 204
    search = f"/bindings?src={exchange}&dstq={queue}&key=a+b"
    listed = session.manage("GET", search)[1]
    assert session.manage("DELETE", next(one["location"] for one in listed if one["arguments"] == {"n": 1}))[0] == 204
    sender = session.sender(f"/exchanges/{exchange}")
    assert [sender.publish(application={"n": number}) for number in (1, 2)] == [RELEASED, ACCEPTED]
    for request, status in [
        (("PUT", f"/queues/{queue}", {"arguments": QUORUM}), 200), (("PUT", f"/queues/{queue}", {}), 409),
        (("PUT", "/queues/amq.mine", {}), 403), (("PUT", "/queues/", {}), 400), (("GET", "/queues/none"), 404),
        (("PUT", "/queues/q", {"durble": True}), 400), (("PUT", "/queues/q", {"durable": 1}), 400),
        (("PUT", "/exchanges/x", {"type": "odd"}), 400), (("PUT", f"/exchanges/{exchange}", {}), 409),
        (("DELETE", "/exchanges/amq.topic"), 403), (("POST", "/bindings", binding | {"source": "none"}), 400),
        (("DELETE", "/bindings/src=a;dstq=b;key=;args=xyz"), 400), (("GET", "/vhosts"), 400),
    ]:
        assert session.manage(*request)[0] == status, request
    assert session.manage("DELETE", f"/queues/{queue}/messages") == (200, {"message_count": 1})
    assert session.manage("DELETE", f"/exchanges/{exchange}")[0] == 204 and session.manage("GET", search) == (200, [])


def test_a_queue_is_reported_as_it_was_declared(session, name):
    address = f"/queues/{name()}"
    for request in ("PUT", address, {"exclusive": True}), ("GET", address):
        found = session.manage(*request)[1]
        assert (found["durable"], found["exclusive"], found["arguments"]) == (True, True, {"x-queue-type": "classic"})
    assert not session.manage("PUT", f"/queues/{name()}", {"exclusive": True, "durable": False})[1]["durable"]
    requests, responses = session.management
    responses.grant(1)
    requests.send(message(None, to=address, subject="GET"), settled=True)
    assert encode("durable") + b"\x56\x01" in responses.expect("transfer").payload


@pytest.fixture
def stream(session, name):
    address = session.declare(name(), STREAM)
    sender = session.sender(address)
    for number in range(10):
        sender.publish(number, header={"priority": number}, subject=f"order.{number % 3}",
                       annotations={"x-stream-filter-value": "even" if number % 2 == 0 else "odd"},
                       application={"n": number, "price": number / 2} | ({"vip": True} if number > 7 else {}))
    return address


def test_offsets_and_filters_of_a_stream(session, stream):
    for filters, expected in [
        ({}, []), (start_at(ULong(7)), [7, 8, 9]), (start_at(Symbol("first")), list(range(10))),
        (start_at(4) | {"value": Described("rabbitmq:stream-filter", ["odd"])}, [5, 7, 9]),
        (start_at(0) | {"p": Described(0x173, symbols({"subject": "&s:.2"}))}, [2, 5, 8]),
        (start_at(0) | {"a": Described("amqp:application-properties-filter", {"vip": True, "n": 9})}, [9]),
        ({"rabbitmq:stream-offset-spec": "first"}, list(range(10))),
        ({"rabbitmq:stream-offset-spec": 4, "rabbitmq:stream-filter": ["odd"],
          "rabbitmq:stream-match-unfiltered": False}, [5, 7, 9]),
        (sql("n <> 'text' AND NOT (n = 'text') AND n < 2"), [0, 1]),
        (sql("n >= 2 AND n <= 4"), [2, 3, 4]),
        (sql("p.subject LIKE 'order._' AND p.subject IN ('order.1') AND vip IS NULL"), [1, 4, 7]),
        (sql("NOT vip"), []), (sql("price * 2 = n AND h.priority % 5 = 0"), [0, 5]),
    ]:
        receiver = session.receiver(stream, 0, filters)
        found = receiver.drain()
        assert bodies(found) == expected == [one.annotations["x-stream-offset"] for one in found], filters
        assert set(receiver.attached.source.filter) == set(filters)


def test_credit_counts_only_the_messages_that_match(session, stream):
    receiver = session.receiver(stream, 0, sql("n % 4 = 1") | {"unknown": Described("vendor:other", 1)})
    assert set(receiver.attached.source.filter) == {"offset", "sql-filter"}
    assert bodies(receiver.drain(2)) == [1, 5] and bodies(receiver.drain(2)) == [9]


@pytest.mark.parametrize("filters, words", [
    (sql("n > AND 3"), "position 5"), (sql("n = 'open"), "position 5"), (sql("(" * 300), "200"),
    ({"p": Described(0x173, symbols({"subjct": "a"}))}, "entry 1"), (start_at("yesterday"), "x-stream-offset"),
])
def test_a_wrong_filter_is_refused(session, stream, filters, words):
    assert words in refusal(session.receiver, stream, 0, filters).description


def test_deduplication_groups_and_delays(session, name):
    once = session.declare(name(), {"x-deduplication": True})
    sender = session.sender(once)
    assert [sender.publish(body, message_id=ULong(7)) for body in NUMBERS] == [ACCEPTED] * 10
    assert bodies(session.receiver(once, 0).drain()) == [b"0"]

    grouped = session.declare(name(), {"x-group-header": "account"})
    sender, first, second = session.sender(grouped), session.receiver(grouped, 1), session.receiver(grouped, 0)
    for body, account in zip(NUMBERS, "aab", strict=False):
        sender.publish(body, application={"account": account})
    held = first.receive()
    assert bodies(second.drain()) == [b"2"]
    first.settle(held)
    assert bodies(second.drain()) == [b"1"]

    exchange, late = name("x"), session.declare(target := name())
    session.manage("PUT", f"/exchanges/{exchange}",
                   {"type": "x-delayed-message", "arguments": {"x-delayed-type": "fanout"}})
    session.manage("POST", "/bindings", {"source": exchange, "destination_queue": target})
    sender, sent = session.sender(f"/exchanges/{exchange}"), message(b"soon", application={"x-delay": 200})
    assert sender.publish(b"never", annotations={"x-delay": 3_600_000}) == sender.outcome(sender.send(sent)) == ACCEPTED
    receiver = session.receiver(late)
    assert receiver.receive().bare == Message(sent).bare and receiver.drain() == []
