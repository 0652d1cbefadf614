"""Alerts on readings in a cluster: they are exact and are delivered, on whichever node leads."""

import contextlib
import itertools
import os
import random
import threading

from cluster import Cluster
from support.alert_receiver import COLLECTION, receiver  # noqa: F401
from support.excursions import RULE, WARM, at, by_minute, excursions, excursions_by_duckdb, have_equal_alerts, reading
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.polling import until
from support.replicated_documents import ask, ready, send
from support.series import documents

SEED = int(os.environ.get("SERIES_SEED", "1"))
BATCHES_PER_STAGE = 8


def shuffled(number):
    """A batch in which most readings are a little late, and some by hours."""
    dice = random.Random(SEED * 10**6 + number)
    return [reading(dice.randrange(4), at(8 * number - dice.randrange(dice.choice([3, 20, 400]))),
                    dice.randrange(40, 300) / 10) for _ in range(15)]


def test_excursions_equal_duckdb_and_are_delivered_after_kills_and_failovers(sink, receiver, tmp_path):
    print(f"SERIES_SEED={SEED}")
    dice, numbers, answers = random.Random(SEED), itertools.count(), itertools.cycle([200, 503, 200])
    receiver.status = lambda _: next(answers)

    def is_accepted(messages):
        with contextlib.suppress(Exception):
            send(cluster.leader(), messages)
            return True
        return False

    def publish():
        for number in itertools.islice(numbers, BATCHES_PER_STAGE):
            until(lambda number=number: is_accepted(shuffled(number)))
            if number % 3 == 0:
                # A query makes the leader store what it has, so that later batches find stored excursions.
                with contextlib.suppress(Exception):
                    ready(cluster)

    with Cluster(3, [f"{key}={value}" for key, value in (sink | {"alert_url": receiver.url}).items()]) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE)
        for is_leader in True, False, True:
            publish()
            victim = cluster.leader() if is_leader else dice.choice(cluster.followers())
            killer = threading.Timer(dice.uniform(0, 0.1), victim.kill)
            killer.start()
            publish()
            killer.join()
            victim.start()
        expected = excursions_by_duckdb(ready(cluster), tmp_path)
        assert len(expected) > 20 and excursions(ready(cluster)) == expected

        def is_everything_told():
            alerts = receiver.alerts(f"{COLLECTION}:warm")
            ended = [[one["topic"], one["since"], one["ended"], one["peak"]] for one in alerts if "ended" in one]
            states = {one["topic"]: one["status"] for one in alerts}
            firing = {topic for topic, status in states.items() if status == "firing"}
            return (all(one in ended for one in expected if one[2])
                    and firing == {topic for topic, _, end, _ in expected if not end})

        until(is_everything_told, pause=0.2)
        if not sink:
            until(lambda: have_equal_alerts(cluster))


def test_members_get_silences_and_the_excursions_of_documents_that_they_never_had():
    rule = RULE | {"max_documents": 1, "alerts": [WARM, {"name": "dead", "silent_seconds": 1}]}
    with Cluster(3) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", rule)
        absent = cluster.followers()[0]
        absent.kill()
        send(cluster.leader(), by_minute("a", [9, 12, 4, 10, 9]))
        until(lambda: len(documents(ready(cluster))) == 1)
        silences = until(lambda: excursions(ready(cluster), "dead"))
        absent.start()
        until(lambda: have_equal_alerts(cluster))

        leader = cluster.leader()
        (leader.data / "collections" / "menzil.sqlite").unlink()
        until(lambda: "fetching its documents" in leader.log)
        assert excursions(ready(cluster), "dead") == silences
        assert excursions(ready(cluster)) == [["cold/a", at(0), at(10), 12], ["cold/a", at(15), None, 10]]
        cluster.leader().kill()
        assert excursions(ready(cluster), "dead") == silences
        send(cluster.leader(), by_minute("a", [4], first=25))
        assert excursions(ready(cluster)) == [["cold/a", at(0), at(10), 12], ["cold/a", at(15), at(25), 10]]
        until(lambda: excursions(ready(cluster), "dead")[0][2])
