"""The checker of the product test, on planted histories."""

import ast

import pytest

from product import checker

# in -> classic, quorum, stream, collection. Each of the first three leads on to another place.
PLACES = {"in": "exchange", "classic": "classic", "quorum": "quorum", "stream": "stream", "collection": "collection",
          "dead": "classic", "far": "classic", "near": "classic"}
ROUTES = [("binding", "in", "classic"), ("binding", "in", "quorum"), ("binding", "in", "stream"),
          ("rule", "in", "collection"), ("reject", "classic", "dead"), ("shovel", "quorum", "far"),
          ("shovel", "stream", "near")]
ENDS = ["classic", "stream", "collection", "far", "near"]
BACKUP = {"kind": "backup", "site": "main"}


def plan(places=PLACES, routes=ROUTES):
    return {"kind": "plan", "routes": [dict(zip(("via", "source", "target"), route)) for route in routes], "places": [
        {"name": name, "kind": kind, "site": "remote" if name == "far" else "main",
         "vhost": "other" if name == "near" else "/"} for name, kind in places.items()]}


def send(name, persistent=True, place="in", retain=False):
    return {"kind": "send", "message": name, "place": place, "checksum": name, "persistent": persistent,
            "retain": retain}


def publish(name, **options):
    return [send(name, **options), {"kind": "confirm", "message": name}]


def deliver(place, name, **fields):
    return {"kind": "deliver", "place": place, "message": name, "checksum": name, **fields}


def restore(site="main", one_instant=True):
    return {"kind": "restore", "site": site, "one_instant": one_instant}


def inspect(place, names, **changes):
    """An inspection in which the HTTP API agrees with the consumer, except for the changes."""
    number = object()
    return [{"kind": "inspect", "inspection": number, "place": place},
            *(deliver(place, name, inspection=number) for name in names),
            {"kind": "inspected", "inspection": number, "listed_before": len(names), "shown": list(names),
             "listed_after": len(names), "received": list(names), **changes}]


def drain(names, **contents):
    return [event for place in ENDS for event in inspect(place, contents.get(place, names))]


def found(*events, start=None):
    return checker.check([start or plan(), *events]).violations()


def kinds(*events, **options):
    return {kind for kind, _ in found(*events, **options)}


A, AB = publish("a"), [*publish("a"), *publish("b")]


def test_it_imports_only_the_standard_library():
    with open(checker.__file__) as source:
        nodes = list(ast.walk(ast.parse(source.read())))
    modules = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    modules |= {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    assert modules == {"json", "sys", "collections", "dataclasses", "typing"}


def test_a_correct_history_passes():
    assert found(*AB, *drain("ab")) == []


@pytest.mark.parametrize("place", ENDS)
def test_a_confirmed_message_must_reach_every_place(place):
    ((kind, text),) = found(*AB, *drain("ab", **{place: "a"}))
    assert kind == "confirmed message lost" and text.startswith("b is missing") and place in text


def test_an_unconfirmed_message_may_arrive_or_not():
    assert found(*A, send("b"), send("c"), *drain("ab")) == []


@pytest.mark.parametrize("place", ENDS)
def test_a_transient_message_must_stay_once_it_was_on_disk(place):
    history = *A, *publish("b", persistent=False), *drain("ab", **{place: "a"})
    assert kinds(*history) == (set() if place == "classic" else {"confirmed message lost"})


def test_a_delayed_message_must_arrive_even_if_it_is_transient():
    start = plan({"in": "delayed", "classic": "classic"}, [("delay", "in", "classic")])
    history = *A, *publish("b", persistent=False), *inspect("classic", "a")
    assert kinds(*history, start=start) == {"confirmed message lost"}
    assert found(*history, deliver("classic", "b"), start=start) == []


def test_a_rejected_message_must_be_dead_lettered():
    history = *A, deliver("classic", "a", rejected=True), *drain("a", classic="")
    assert kinds(*history) == {"confirmed message lost"}
    assert found(*history, deliver("dead", "a")) == []


@pytest.mark.parametrize("place", ["stream", "collection"])
def test_a_message_must_remain_where_reading_removes_nothing(place):
    assert kinds(*AB, *drain("ab"), *inspect(place, "a")) == {"confirmed message lost"}


def test_sessions_and_retained_messages_are_accounted_for():
    start = plan({"in": "topic", "session": "session", "retained": "retained", "redis": "subscriber"},
                 [("subscription", "in", "session"), ("retain", "in", "retained"), ("subscription", "in", "redis")])

    def outcome(session, retained, **changes):
        return kinds(*A, *publish("b", retain=True), *inspect("session", session),
                     *inspect("retained", retained, **changes), start=start)

    assert outcome("ab", "b") == set()
    assert outcome("b", "b") == outcome("ab", "") == {"confirmed message lost"}
    assert outcome("ab", "b", shown=["b without its payload"]) == {"peek differs"}


def test_a_restore_excuses_only_what_was_confirmed_after_the_backup_began():
    history = *A, BACKUP, *publish("b"), restore(), *publish("c")
    assert found(*history, *drain("ac")) == []
    assert kinds(*history, *drain("a")) == kinds(*history, *drain("c")) == {"confirmed message lost"}


def test_a_restore_excuses_a_link_only_if_its_ends_go_back_to_different_times():
    remote_backup = BACKUP | {"site": "remote"}
    assert found(*A, remote_backup, restore("remote"), *drain("a", far="")) == []
    assert found(*A, BACKUP, restore(one_instant=False), *drain("a", near="")) == []
    assert kinds(*A, BACKUP, restore(), *drain("a", near="")) == {"confirmed message lost"}
    assert kinds(*A, BACKUP, restore(), *drain("a", far="")) == {"confirmed message lost"}
    assert kinds(remote_backup, restore("remote"), *A, *drain("a", far="")) == {"confirmed message lost"}


def test_phantom_deliveries():
    assert kinds(*A, *drain("a"), deliver("far", "b")) == {"phantom delivery"}
    start = plan(PLACES | {"secret": "classic"})
    history = *A, *publish("b", place="secret"), *drain("a"), deliver("secret", "b")
    assert found(*history, start=start) == []
    assert kinds(*history, deliver("classic", "b"), start=start) == {"phantom delivery"}


def test_a_damaged_message():
    assert kinds(*A, *drain("a"), deliver("far", "a", checksum="x")) == {"damaged message"}


@pytest.mark.parametrize("place", ENDS)
def test_two_copies_are_a_duplicate_unless_a_restore_explains_them(place):
    assert kinds(*A, *drain("a", **{place: "aa"})) == {"duplicate"}
    assert found(*A, BACKUP, restore(), *drain("a", **{place: "aa"})) == []


def test_a_second_delivery_must_be_marked():
    first = deliver("classic", "a", first=True)
    assert found(*A, first, *drain("a")) == []
    assert kinds(*A, first, first, *drain("a")) == {"duplicate"}


def test_a_position_changes_only_with_a_restore():
    old, new = (deliver("stream", name, position=0) for name in "ab")
    assert kinds(*AB, old, new, *drain("ab")) == {"position reused"}
    assert found(BACKUP, *A, old, restore(), *publish("b"), new, *drain("b")) == []


@pytest.mark.parametrize("shown", [["a", "another queue's message"], ["b", "a"], ["a"], ["a", "b", "b"]], ids=str)
def test_peek_must_show_what_the_consumer_gets(shown):
    assert kinds(*AB, *inspect("classic", "ab", shown=shown), *drain("ab", classic="")) == {"peek differs"}


@pytest.mark.parametrize("listed", [1, 3])
def test_a_list_must_count_what_the_consumer_gets(listed):
    wrong = inspect("classic", "ab", listed_before=listed, shown=None, listed_after=listed)
    assert kinds(*AB, *wrong, *drain("ab", classic="")) == {"wrong count"}


def test_messages_may_arrive_during_an_inspection():
    begin, *rest = inspect("classic", "abc", listed_before=1, shown=["a", "b"], listed_after=2)
    assert found(*A, begin, *publish("b"), *publish("c"), *rest, *drain("abc", classic="")) == []


def test_a_run_without_confirms_or_comparisons_fails():
    assert kinds(send("a"), *drain("a")) == {"too little progress"}
    assert "too little progress" in kinds(*A)


@pytest.mark.parametrize(("count", "total", "is_right"), [
    (2, 12, True), (3, 21, True), (1, 5, False), (4, 21, False), (3, 19, False)])
def test_a_series_counts_each_stored_reading_once(count, total, is_right):
    series = {"kind": "series", "place": "collection", "count": count, "total": total, "earlier": 2,
              "readings": [5, 7, 9]}
    assert kinds(*A, *drain("a"), series) == (set() if is_right else {"wrong series"})
