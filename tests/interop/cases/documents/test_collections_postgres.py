"""Collections in PostgreSQL: poolers, other brokers, locked tables and connection parameters."""

import contextlib
import shutil
import subprocess
import tarfile

import pytest

import install
from command_line import NO_PORTS, menzil
from management import message, path
from mqtt_node import node  # noqa: F401
from pgbouncer import PgBouncer
from postgres import USER, Postgres
from support.ingest import find, postgres, postgres_server, put_rule, values  # noqa: F401

RELEASE = install.HERE / "releases" / "0.2.0" / "collections.tar.gz"


def add_vhost(own, vhost):
    own.api().put(path("vhosts", vhost))
    put_rule(own, "docs", vhost, exchange="amq.direct")


def store(own, vhost, payload):
    own.api().post(path("exchanges", vhost, "amq.direct", "publish"), message("k", payload))


def refusal(own, collection, vhost="/"):
    answer = own.api().request("POST", path("collections", vhost, collection, "find"), {})
    assert answer.status == 503, answer
    return answer.json["reason"]


def fixes(own):
    return [one["fix"] for one in own.api().get("doctor")["findings"] if one["kind"].startswith("collection")]


def move(own, data):
    own.stop()
    own.data = data
    own.start()


def test_virtual_hosts_stay_apart_behind_a_transaction_pooler(node, postgres, until):
    with contextlib.closing(PgBouncer(postgres, "transaction")) as pooler:
        own = node(ingest_url=pooler.url, ingest_wait_seconds=30)
        for vhost in "ab":
            add_vhost(own, vhost)
        for number in (1, 2, 3):
            for vhost in "ab":
                store(own, vhost, f"{vhost}{number}")
                assert values(own, "docs", vhost=vhost) == [f"{vhost}{n + 1}" for n in range(number)]
            if number == 2:
                own.crash()
        own.api().put("collections/a/docs/indexes/payload")
        assert [one["payload"] for one in find(own, "docs", "a", filter={"payload": "a2"}, limit=1)] == ["a2"]
        put_rule(own, "docs", "a", exchange="amq.direct", max_documents=1)
        until(lambda: values(own, "docs", vhost="a") == ["a3"])
        assert postgres.psql("select doc->>'payload' from menzil_b.docs order by id") == ["b1", "b2", "b3"]
        own.api().delete("vhosts/a")
        until(lambda: postgres.psql("select nspname from pg_namespace where nspname like 'menzil%'") == ["menzil_b"])
        # Nothing is left in the session for the pooler's other clients.
        state = "select current_setting('search_path'), count(*) from pg_locks where locktype = 'advisory'"
        own.stop()
        assert subprocess.check_output([postgres.programs / "psql", "-XAt", pooler.url, "-c", state],
                                       text=True) == '"$user", public|0\n'


def test_a_statement_pooler_is_refused_by_name(node, postgres):
    with contextlib.closing(PgBouncer(postgres, "statement")) as pooler:
        own = node(ingest="t:c", ingest_url=pooler.url, ingest_wait_seconds=3)
        own.mqtt().publish("t", b"1", 1)
        assert "statement pooling mode" in refusal(own, "c")


@pytest.mark.parametrize("how", ["restore", "copy"])
def test_a_copy_changes_nothing_until_it_takes_over(node, postgres, until, tmp_path, how):
    live, copy = node(ingest_url=postgres.url), node(ingest_url=postgres.url)
    for vhost in "ab":
        add_vhost(live, vhost)
        store(live, vhost, "live")
        assert values(live, "docs", vhost=vhost) == ["live"]
    if how == "restore":
        menzil("backup", tmp_path / "backup", "--data-dir", live.data)
        menzil("restore", tmp_path / "backup", "--data-dir", tmp_path / "copy")
    # No lock of the live node protects its tables.
    live.stop()
    if how == "copy":
        shutil.copytree(live.data, tmp_path / "copy")
    move(copy, tmp_path / "copy")
    copy.api().delete("vhosts/a")
    store(copy, "b", "copy")
    assert "belongs to another broker" in refusal(copy, "docs", "b")
    live.start()
    assert [values(live, "docs", vhost=vhost) for vhost in "ab"] == [["live"], ["live"]]

    until(lambda: any("`menzil documents take-over --vhost b`" in fix for fix in fixes(copy)))
    take_over = ("documents", "take-over", "--vhost", "b", "--data-dir", copy.data)
    assert "another broker" in menzil(*take_over, code=1), "the owner is still connected"
    live.stop()
    menzil(*take_over)
    assert values(copy, "docs", vhost="b") == ["live", "copy"]
    until(lambda: not fixes(copy))
    assert postgres.psql("select count(*) from menzil_a.docs") == ["1"]


def test_only_an_administrator_takes_over(node):
    api = node().api()
    api.put("users/maker", {"password": "pw", "tags": "policymaker"})
    api.put("permissions/%2F/maker", {"configure": ".*", "write": ".*", "read": ".*"})
    assert api.as_user("maker", "pw").request("PUT", "collections/%2F/_owner").status in (401, 403)
    assert "SQLite" in api.request("PUT", "collections/%2F/_owner").json["reason"]


def test_a_locked_table_delays_only_its_collection(node, postgres, until):
    own = node(ingest="t:locked,t:other", ingest_url=postgres.url)
    assert find(own, "locked") == find(own, "other") == []
    with subprocess.Popen([postgres.programs / "psql", "-XAtq", postgres.url], stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE, text=True) as psql:
        print("begin; lock table menzil.locked; select 1;", file=psql.stdin, flush=True)
        assert psql.stdout.readline() == "1\n"
        for number in range(3):
            own.mqtt().publish("t", b"%d" % number, 1)
            assert values(own, "other") == list(range(number + 1))
        assert "has locked" in refusal(own, "locked")
    until(lambda: own.api().request("POST", "collections/%2F/locked/count", {}).json == {"count": 3})


def test_an_idle_collection_notices_that_its_database_was_restored(node, postgres, until):
    own = node(ingest="t:c", ingest_url=postgres.url)
    own.mqtt().publish("t", b"1", 1)
    assert values(own, "c") == [1]
    postgres.psql("create table earlier as select * from menzil._collections")
    own.mqtt().publish("t", b"2", 1)
    assert values(own, "c") == [1, 2]
    postgres.psql("delete from menzil.c where doc->>'payload' = '2'; delete from menzil._collections; "
                  "insert into menzil._collections select * from earlier")
    until(lambda: any("Recover the documents from the previous database" in fix for fix in fixes(own)), limit=120)


def test_connection_parameters_work_as_in_libpq_or_prevent_the_start(node, tmp_path, monkeypatch):
    refused = "ingest_url=postgres://menzil@127.0.0.1:1/db?channel_binding=require"
    with subprocess.Popen([node().binary, "server", "--data-dir", tmp_path / "none", *NO_PORTS, "--set", refused],
                          stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        ready = server.stdout.readline()
        server.kill()
        assert not ready and "channel_binding=require is not supported" in server.stderr.read()
    with contextlib.closing(Postgres("ssl=on")) as database:
        data = database.folder / "data"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                        "-subj", "/CN=localhost", "-keyout", "server.key", "-out", "server.crt"],
                       cwd=data, user=USER, check=True, capture_output=True)
        (data / "pg_hba.conf").write_text("host postgres menzil 127.0.0.1/32 trust\n"
                                          "hostssl tls menzil 127.0.0.1/32 scram-sha-256\n"
                                          "hostnossl plain menzil 127.0.0.1/32 scram-sha-256\n")
        database.start()
        for statement in ("alter role menzil password 'secret'", "create database tls", "create database plain"):
            database.psql(statement)
        monkeypatch.setenv("PGPASSWORD", "secret")
        for ending in ("tls?sslmode=allow", "plain?sslmode=prefer"):
            own = node(ingest="t:c", ingest_url=database.url.removesuffix("postgres") + ending, ingest_wait_seconds=30)
            own.mqtt().publish("t", b"1", 1)
            assert values(own, "c") == [1]
            own.stop()


def test_a_schema_of_release_0_2_0_is_claimed_by_its_broker_only(node, postgres, tmp_path):
    with tarfile.open(RELEASE) as archive:
        archive.extractall(tmp_path)
    subprocess.run([postgres.programs / "psql", "-Xq", "-v", "ON_ERROR_STOP=1", postgres.url, "-f",
                    tmp_path / "postgres.sql"], check=True, capture_output=True)
    own = node(ingest_url=postgres.url)
    menzil("backup", tmp_path / "backup", "--data-dir", own.data)
    menzil("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored")
    move(own, tmp_path / "restored")
    assert "belongs to another broker" in own.api().request("GET", "collections/%2F").json["reason"]
    own.stop()
    assert "no damage" in menzil("journal", "verify", tmp_path / "postgres")
    move(own, tmp_path / "postgres")
    own.mqtt().publish("kept", b'{"n": 100}', 1)
    assert values(own, "kept", "n") == list(range(101))
    assert [(one["name"], one["indexes"]) for one in own.api().get("collections/%2F")] == [
        ("bulk", []), ("kept", ["n"])]
    assert postgres.psql("select version, owner is not null from menzil._schema") == ["1|t"]
