"""The continuous backup: its commands, encryption, retention, damaged objects and credentials."""

import contextlib
import os
import re
import shutil
import subprocess
import time

import pytest

import rawstream
from command_line import NO_PORTS, binary, menzil
from object_stores import Keys
from store_proxy import SESSION_TOKEN, TEMPORARY_KEYS
from support.backups import (  # noqa: F401
    Directory, Servers, bucket, claimed_until, directory, is_empty, key_file, lose, object_store, proxy, read,
    refused_start, save, site, status, uploaded, write,
)
from support.bucket_cases import everything_shown, failed_restore, findings, send
from support.polling import until
from support.readings import add_rule
from support.series import RULE, check, documents, fleet

STREAM = {"queue": "stream", "x-queue-type": "stream"}
STEPS = [b"%d" % number for number in range(4)]


def listed(store, *options):
    return sorted(re.findall(r"^backup ([0-9a-f]{16})\b", menzil("restore", store.url, "--list", *options), re.M))


def test_collections_keep_their_documents_indexes_and_series(site, directory):
    node = site.start()
    node.api().put("ingest-rules/%2F/readings", RULE)
    send(node, fleet(1, 300))
    node.api().put("collections/%2F/readings/indexes/temp")
    node.stop()
    node = site.start(directory, node.data)
    uploaded(node)
    send(node, fleet(2, 300))
    node.api().put("collections/%2F/readings/indexes/air.rh")
    original, indexes = documents(node.api()), node.api().get("collections/%2F")[0]["indexes"]
    assert len(original) == 600 and len(indexes) == 2
    save(node, b"last")
    lose(node)
    restored = site.restore(directory)
    assert "warning" not in restored.said
    assert documents(restored.api()) == original
    assert restored.api().get("collections/%2F")[0]["indexes"] == indexes
    until(lambda: restored.api().request("GET", "series/%2F/readings/fields").status == 200, "the series")
    check(restored.api(), original)


def test_encrypted_objects_have_no_plain_text_and_need_their_key(site, directory, key_file, tmp_path):
    plain, secret = Directory(tmp_path / "plain"), b"confidential"
    for store, settings in (plain, {}), (directory, {"backup_key_file": key_file}):
        node = site.start(store, backup_format=1, **settings)  # Compression would also hide the text.
        add_rule(node.api(), "readings", "sensors/#")
        send(node, [("sensors/confidential", b'{"text": "confidential"}')])
        save(node, secret, queue="confidential")
        assert status(node)["encrypted"] == bool(settings)
        assert key_file.read_text().strip() not in everything_shown(node)
        node.kill()
    for text in secret, b"guest":
        assert any(text in plain.get(key) for key in plain.sizes())
        assert not any(text in key.encode() + directory.get(key) for key in directory.sizes())

    (wrong := tmp_path / "wrong").write_text("ab" * 32)
    assert "--key-file" in failed_restore(site, directory)
    for options in [], ["--partial"]:
        said = failed_restore(site, directory, "--key-file", wrong, *options)
        assert "key" in said and "ab" * 32 not in said
    for settings in {}, {"backup_key_file": wrong}:
        assert "key" in refused_start(site.new(backup_url=directory.url, restore_if_empty="true", **settings))
    assert len(listed(directory, "--key-file", key_file)) == 1
    assert "no damage" in menzil("journal", "verify", directory.url, "--key-file", key_file)
    assert read(site.restore(directory, "--key-file", key_file), "confidential") == [secret]


def test_an_encrypted_restore_refuses_objects_that_are_not_encrypted(site, directory, key_file):
    save(site.start(directory), b"1")
    assert "encrypted" in failed_restore(site, directory, "--key-file", key_file)


@pytest.mark.parametrize("content", [None, "", "c0ffee" * 10, "c0ffee" * 11, "c0ffee" * 10 + "wxyz"])
def test_a_malformed_key_file_is_named(site, directory, key_file, content):
    key_file.unlink() if content is None else key_file.write_text(content)
    for said in (refused_start(site.new(backup_url=directory.url, backup_key_file=key_file)),
                 failed_restore(site, directory, "--key-file", key_file)):
        assert str(key_file) in said and "c0ffee" not in said
        assert content is None or "64 hexadecimal" in said


@pytest.mark.parametrize(("url", "fix"), [
    ("s3://", "s3://BUCKET/PREFIX"), ("s3:/backups", "s3://BUCKET/PREFIX"), ("gs://backups", "s3://BUCKET/PREFIX"),
    ("s3://access:hunter2@backups/a", "AWS_SECRET_ACCESS_KEY"), ("s3://backups/a?secret=hunter2", "query"),
])
def test_a_malformed_url_stops_the_start(site, proxy, url, fix):
    for said in (refused_start(site.new(backup_url=url)), refused_start(site.new(), "--standby", url),
                 menzil("restore", url, "--list", code=1)):
        assert fix in said and "hunter2" not in said
    assert not proxy.requests


def test_restore_if_empty_is_refused_in_a_cluster(site, directory):
    directory.path.mkdir()
    settings = {"backup_url": directory.url, "restore_if_empty": "true"}
    joining, member = site.new(**settings), site.new(**settings)
    member.run("cluster", "init", "--data-dir", member.data, "--cluster", member.cluster_address)
    for said in refused_start(joining, "--cluster", joining.cluster_address), refused_start(member):
        assert "restore_if_empty" in said and "cluster" in said


def test_restore_if_empty_needs_its_directory(site, directory):
    assert directory.url in refused_start(site.new(backup_url=directory.url, restore_if_empty="true"))
    assert not directory.path.exists()


@pytest.mark.parametrize("url", ["s3//bucket/site", "bucket/site"])
def test_a_mistyped_bucket_is_not_taken_for_a_directory(site, url):
    assert f"{url} is neither a URL nor an absolute path" in refused_start(site.new(backup_url=url))


def test_an_empty_server_warns_of_other_backups_and_does_not_become_the_default(site, directory):
    first = site.start(directory)
    save(first, b"1")
    lose(first)
    restored, empty = site.restore(directory, backup_url=directory.url), site.start(directory)
    uploaded(restored, empty)
    until(lambda: "started_empty" in findings(empty), "the finding")
    until(lambda: "has other backups" in empty.log_tail(50), "the warning")
    assert not any("has other backups" in node.log_tail(50) for node in (first, restored))
    assert read(site.restore(directory)) == [b"1"]
    assert "started_empty" not in findings(restored)


def test_the_directory_of_one_backup_is_answered_with_its_id(site, directory):
    node = site.start(directory)
    save(node, b"1")
    writer = status(node)["id"]
    assert f"`{directory.url} --from {writer}`" in failed_restore(site, Directory(directory.path / writer))


def test_two_servers_and_a_copied_directory_share_one_url(site, directory, tmp_path):
    first, second = site.start(directory), site.start(directory)
    save(first, b"first")
    save(second, b"second")
    writer = status(first)["id"]
    first.stop()
    subprocess.run(["cp", "-a", first.data, tmp_path / "copy"], check=True)
    copy = site.start(directory, tmp_path / "copy")
    first.start()
    write(copy, b"copy")
    write(first, b"original")
    uploaded(first, copy)
    expected = {status(first)["id"]: [b"first", b"original"], status(copy)["id"]: [b"first", b"copy"],
                status(second)["id"]: [b"second", b"newest"]}
    assert listed(directory) == sorted(expected) and len(expected) == 3 and status(first)["id"] == writer
    lose(first, copy)
    save(second, b"newest")
    said = failed_restore(site, directory)
    assert all(f"--from {one}" in said for one in expected)
    for one, bodies in expected.items():
        assert read(site.restore(directory, "--from", one)) == bodies
    assert "0123456789abcdef" in failed_restore(site, directory, "--from", "0123456789abcdef")


def test_unchanged_streams_and_collections_are_not_uploaded_again(site, directory):
    bodies = [os.urandom(100_000) for _ in range(40)]
    node = site.start(directory, backup_retention_seconds=2)
    add_rule(node.api(), "readings", "sensors/#")
    send(node, [("sensors/a", b'{"text": "%s"}' % os.urandom(10_000).hex().encode()) for _ in range(200)])
    write(node, *bodies, **STREAM)
    original = documents(node.api())
    directory.take_bases(node, 2)
    node.stop()
    node.start()
    directory.take_bases(node, 3)
    assert status(node)["uploaded_bytes"] < 2_000_000, "the stream and the collection have 4 MB each"
    lose(node)
    restored = site.restore(directory)
    assert documents(restored.api()) == original
    with contextlib.closing(rawstream.Client.open(restored.address("stream"))) as client:
        assert client.read_all("stream") == list(enumerate(bodies))


def test_a_backup_that_was_deleted_is_taken_again_and_its_standby_notices(site, directory):
    node = site.start(directory)
    save(node, b"1")
    standby, old = site.standby().follow(directory.url), status(node)["id"]
    standby.catch_up()
    node.stop()
    shutil.rmtree(directory.path / old)
    node.start()
    save(node, b"2")
    assert status(node)["id"] != old
    until(lambda: standby.local.get("standby")["backup"] == status(node)["id"], "the standby to follow the new backup")
    assert read(site.restore(directory)) == [b"1", b"2"]


def test_restore_if_empty_does_not_start_empty_beside_a_leftover_file(site, directory):
    node = site.start(directory, restore_if_empty="false")
    save(node, b"1")
    lose(node)
    second = site.new(backup_url=directory.url, restore_if_empty="true")
    second.data.mkdir(exist_ok=True)
    (second.data / "format.tmp").touch()
    assert "format.tmp" in refused_start(second)


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def intact(request, tmp_path_factory):
    """A backup with the first of STEPS in its base, the log object of each later one, and its key option."""
    folder = tmp_path_factory.mktemp("intact")
    store, key = Directory(folder / "store"), folder / "key"
    key.write_text("5a" * 32)
    settings = {"backup_key_file": key} if request.param == "encrypted" else {}
    with contextlib.ExitStack() as cleanup:
        node = Servers(cleanup).start()
        write(node, STEPS[0])
        node.stop()
        node, logs = Servers(cleanup).start(store, node.data, **settings), []
        uploaded(node)
        write(node, queue="other")
        for body in STEPS[1:]:
            save(node, body)
            logs.append(store.keys("log")[-1])
    return store, logs, settings


def flip(content, _):
    middle = len(content) // 2
    return content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1:]


HARMS = {"missing": None, "truncated": lambda content, _: content[:-1], "altered": flip,
         "replaced": lambda _, other: other}


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("kind", ["log", "block", "base"])
def test_a_damaged_object_is_named(site, directory, intact, kind, harm):
    original, logs, settings = intact
    options = ["--key-file", *settings.values()] if settings else []
    shutil.copytree(original.path, directory.path)
    key = logs[1] if kind == "log" else max(directory.keys(kind), key=directory.sizes().get)
    if HARMS[harm]:
        directory.put(key, HARMS[harm](directory.get(key), directory.get(logs[0])))
    else:
        (directory.path / key).unlink()
    # Nothing refers to a manifest, and a gap in the log tells only the number of the object.
    name = key if HARMS[harm] or kind == "block" else f"{key[:16]}/{kind}/"
    said = failed_restore(site, directory, *options)
    assert name in said and name in menzil("restore", directory.url, "--verify", *options, code=1)
    assert name in refused_start(site.new(backup_url=directory.url, restore_if_empty="true", **settings))
    if kind == "log":
        assert "--partial" in said and re.search(r"\d{4}-\d\d-\d\dT", said)
        assert read(site.restore(directory, "--partial", *options)) == STEPS[:2]
    else:
        assert name in failed_restore(site, directory, "--partial", *options)


def test_an_older_base_replaces_a_damaged_one(site, directory):
    node = site.start(directory, backup_retention_seconds=8)
    save(node, b"1")
    directory.take_bases(node, 1)
    save(node, b"2")
    node.kill()
    key = directory.keys("base")[-1]
    directory.put(key, flip(directory.get(key), None))
    assert key in menzil("restore", directory.url, "--verify", code=1)
    restored = site.restore(directory, "--partial")
    assert key in restored.said and read(restored)[:1] == [b"1"]


def test_a_mistake_is_undone_by_time_and_by_position(site, bucket, proxy):
    node = site.start(bucket)
    uploaded(node)
    write(node, b"1", b"2")
    second = int(time.time()) + 1
    until(lambda: time.time() > second, "the next second")
    write(node, b"3")
    node.ctl("delete_queue", "q")
    uploaded(node)
    writer = status(node)["id"]
    lose(node)
    before = len(proxy.requests)

    assert listed(bucket) == [writer]
    moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))
    start, end = re.search(r"--to-time (\S+) to (\S+Z)", menzil("restore", bucket.url, "--list")).groups()
    assert start <= moment <= end
    assert read(site.restore(bucket, "--to-time", moment)) == [b"1", b"2"]
    position = re.search(r"^(\d+:\d+) .*QueueDeleted", menzil("journal", "dump", bucket.url), re.M)[1]
    assert read(site.restore(bucket, "--before", position)) == [b"1", b"2", b"3"]
    assert site.restore(bucket).api().get("queues") == []
    for outside in "2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z":
        assert "--to-time 20" in failed_restore(site, bucket, "--to-time", outside)
    assert "--before" in failed_restore(site, bucket, "--before", "1:99999")
    assert "no damage" in menzil("restore", bucket.url, "--verify")
    assert {one.method for one in proxy.requests[before:]} <= {"GET", "HEAD"}


def test_restore_if_empty_starts_empty_only_if_the_store_has_no_backup(site, bucket, proxy):
    node = site.start(bucket, restore_if_empty="true")
    assert status(node)["started_empty"] and "started_empty" in findings(node)
    save(node, b"1")
    lose(node)
    os.environ["AWS_MAX_ATTEMPTS"] = "2"
    for fault, pattern in ("down", ""), ("busy", "/block/"):
        proxy.inject(fault, pattern)
        assert f"127.0.0.1:{proxy.port}" in refused_start(node)
    proxy.inject(None)
    for bodies in [b"2"], [b"3"]:
        node.start()
        assert not status(node)["started_empty"] and "started_empty" not in findings(node)
        save(node, *bodies)
        lose(node)
    node.start()
    node.kill()
    proxy.inject("down")
    node.start()
    assert read(node) == [b"1", b"2", b"3"]


def test_a_stop_says_whether_the_backup_lacks_changes(site, bucket, proxy):
    node = site.start(bucket)
    write(node, b"1")
    node.stop()
    assert "lacks the last changes" not in node.log_tail(50)
    node.start()
    proxy.inject("down")
    write(node, b"2")
    node.stop()
    assert "lacks the last changes" in node.log_tail(50)


def test_the_lag_includes_what_was_written_before_the_backup_began(site, bucket, proxy):
    node = site.start()
    node.stop()
    # The backup waits until it has read this file.
    os.mkfifo(pipe := node.data / "backup-writer")
    proxy.inject("down")
    node = site.start(bucket, node.data)
    started = time.time()
    write(node, b"1")
    assert claimed_until(node) < started
    time.sleep(1)
    with pipe.open("w"):
        pipe.unlink()
    until(lambda: status(node)["error"], "an error")
    assert claimed_until(node) < started


def test_restore_if_empty_tells_an_unfinished_first_base_from_a_lost_one(site, bucket, proxy):
    node = site.start(bucket, restore_if_empty="true")
    save(node, b"1")
    lose(node)
    proxy.inject("busy", "PUT .*/base/")
    node.start()
    until(lambda: proxy.hit_by("busy"), "the upload of a manifest")
    write(node, body := os.urandom(50_000))
    until(lambda: any("/log/" in key and size > len(body) for key, size in bucket.sizes().items()), "its log object")
    lose(node)
    proxy.inject(None)
    node.start()
    assert read(node) == [b"1", body] and "so its log is added to backup" in node.log_tail(50)
    uploaded(node)
    save(node, b"2")
    writer = status(node)["id"]
    lose(node)
    for key in bucket.keys("base"):
        if key.startswith(writer):
            bucket.server.call("DELETE", bucket.prefix + key)
    assert f"{writer}/base/ has no manifest" in refused_start(node)


@pytest.mark.parametrize("kind", ["block", "log"])
def test_no_server_starts_on_an_interrupted_restore(site, bucket, proxy, kind):
    node = site.start(bucket)
    uploaded(node)
    save(node, b"1")
    lose(node)
    automatic = ["--set", f"backup_url={bucket.url}", "--set", "restore_if_empty=true"]
    plain = site.new()
    plain.data = node.data
    for words in ["restore", bucket.url], ["server", *NO_PORTS, "--stream=off", *automatic]:
        before = len(proxy.hit_by("held"))
        proxy.inject("held", f"GET .*/{kind}/")
        with subprocess.Popen([binary(), *words, "--data-dir", node.data]) as process:
            try:
                until(lambda count=before: len(proxy.hit_by("held")) > count, "a download")
            finally:
                process.kill()
        proxy.inject(None)
        assert is_empty(node.data) or "restore" in refused_start(plain)
    node.start(*automatic)
    assert read(node) == [b"1"]


def use_only(**variables):
    del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    os.environ.update(variables)


def test_a_corrected_credentials_file_is_used_without_a_restart(site, bucket, tmp_path):
    def profile(name, keys):
        return f"[{name}]\naws_access_key_id = {keys.access}\naws_secret_access_key = {keys.secret}\n"

    file, wrong = tmp_path / "credentials", Keys(secret="wrong-secret-key")
    file.write_text(profile("default", Keys()) + profile("backup", wrong))
    use_only(AWS_SHARED_CREDENTIALS_FILE=str(file), AWS_PROFILE="backup")
    node = site.start(bucket)
    assert str(file) in until(lambda: status(node)["error"], "an error")
    write(node, b"1")
    file.write_text(profile("default", wrong) + profile("backup", TEMPORARY_KEYS)
                    + f"aws_session_token = {SESSION_TOKEN}\n")
    uploaded(node)
    assert "secret-key" not in everything_shown(node)
    assert read(site.restore(bucket)) == [b"1"]


def test_a_web_identity_token_is_exchanged_for_keys(site, bucket, proxy, tmp_path):
    file, role = tmp_path / "token", "arn:aws:iam::123456789012:role/backup"
    proxy.web_identity_token = "identity-token-valid"
    file.write_text("identity-token-expired")
    use_only(AWS_WEB_IDENTITY_TOKEN_FILE=str(file), AWS_ROLE_ARN=role)
    node = site.start(bucket)
    assert str(file) in until(lambda: status(node)["error"], "an error")
    shown = everything_shown(node)
    file.write_text(proxy.web_identity_token)
    save(node, b"1")
    save(node, b"2")
    granted = [form for form in proxy.sts_forms if form["WebIdentityToken"] == proxy.web_identity_token]
    assert [(form["Action"], form["RoleArn"]) for form in granted] == [("AssumeRoleWithWebIdentity", role)]
    shown += everything_shown(node)
    assert not any(text in shown for text in ("identity-token", "session-token", TEMPORARY_KEYS.secret))
    assert read(site.restore(bucket)) == [b"1", b"2"]


# These tests need the bucket, so they come last. The store starts while the others run.
from support.bucket_cases import (  # noqa: E402, F401
    test_a_single_backup_goes_into_a_bucket, test_a_wrong_bucket_or_credential_is_named_without_secrets,
    test_retention_bounds_the_store_and_deletes_nothing_else,
)
