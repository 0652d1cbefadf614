"""A restore repeats only the ingest rules that a collection's writer has applied."""

import contextlib
import os
import sqlite3

from support.backups import lose, status, uploaded, write
from support.bucket_cases import send
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.series import RULE, fleet

# A restart continues the backup's log only if the journal still has the segment.
SETTINGS = {"backup_interval_ms": 100, "backup_format": 1, "segment_bytes": "16 MiB", "checkpoint_bytes": "64 MiB"}


def set_rule(node, **fields):
    node.api().put("ingest-rules/%2F/readings", RULE | fields)


def documents(node):
    """A query gets 503 while the database is behind."""
    def export():
        answer = node.api().request("POST", "collections/%2F/readings/export", {})
        assert answer.status in (200, 503), answer
        return answer.status == 200 and answer.body.splitlines()

    return until(export, "the documents")


@contextlib.contextmanager
def locked_database(node):
    with contextlib.closing(sqlite3.connect(node.data / "collections" / "menzil.sqlite", timeout=60)) as db:
        db.execute("BEGIN IMMEDIATE")
        yield db


def server_with_documents(site, store):
    node = site.start(store, **SETTINGS)
    uploaded(node)
    set_rule(node)
    send(node, fleet(1, 20))
    assert len(documents(node)) == 20
    return node


def wait_for_log(node, store):
    """Unlike `uploaded`, this also works for a backup without a base."""
    marker = os.urandom(16)
    write(node, marker)
    until(lambda: any(marker in store.get(key) for key in store.keys("log")), "the log")


def test_a_limit_that_was_never_applied_deletes_nothing(site, store):
    node = server_with_documents(site, store)
    expected = documents(node)
    node.stop()  # The checkpoint omits the writer's records.
    with locked_database(node):
        node.start()
        set_rule(node, max_documents=2)
        uploaded(node)
        node.ctl("start_full_backup")
        until(lambda: not status(node)["full_base_pending"], "the base")
        set_rule(node)
        uploaded(node)
        node.kill()
    assert documents(site.restore(store)) == expected


def test_deletions_just_before_a_crash_at_the_start_are_restored(site, store, tmp_path):
    node = server_with_documents(site, store)
    node.stop()
    limit = tmp_path / "limit.toml"
    limit.write_text('[[ingest_rules]]\nname = "limit"\ncollection = "readings"\ntopic = "none"\nmax_documents = 2\n')
    with locked_database(node) as db:
        node.start("--config", limit)
        uploaded(node)
        db.rollback()
        # A pause between the queries would give the journal time to commit by itself.
        until(lambda: any(db.execute("SELECT count(*) FROM readings").fetchone() == (2,) for _ in range(200_000)),
              "the deletion")
        node.kill()
    node.start()
    expected = documents(node)
    wait_for_log(node, store)
    lose(node)
    assert documents(site.restore(store)) == expected


def test_messages_that_waited_for_new_rules_are_the_same_after_a_second_restore(site, store):
    node = server_with_documents(site, store)
    with locked_database(node):
        set_rule(node, topic_levels="site/{place}/+")
        send(node, fleet(2, 5))
        uploaded(node)
        node.kill()
    store.fail("PUT .*/base/")
    successor = site.restore(store, backup_url=store.url, **SETTINGS)
    expected = documents(successor)
    assert len(expected) == 25
    wait_for_log(successor, store)
    lose(successor)
    assert documents(site.restore(store)) == expected
