"""ACL and password files are never misread silently, and user names that nobody has verified."""

import pytest

from mqtt_fixtures import durable
from mqtt_node import node, puback  # noqa: F401
from test_mqtt_mosquitto_files import PASSWORD_FILE

HASH = PASSWORD_FILE.splitlines()[3].partition(":")[2]  # Of "pw7".
ACL = "# Küche\nuser åda b\ntopic site/#\ntopic deny site/tür\n"


@pytest.fixture
def files(node, tmp_path):
    """Starts a node with those files."""
    def _start(acl, passwords=f"ada:{HASH}\n", **settings):
        for name, content in (("acl", acl), ("passwords", passwords)):
            (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return node(mqtt_acl_file=tmp_path / "acl", mqtt_password_file=tmp_path / "passwords", **settings)
    return _start


def writable(menzil, topics, user="ada", password="pw7"):
    client = menzil.mqtt("c", 5, user=user, password=password)
    return [topic for topic in topics if puback(client, topic) != 0x87]


def warnings(menzil, name):
    """The warnings about that file, which the start and a reload each log once."""
    menzil.reload()
    found = [line for line in menzil.logged().splitlines() if f"/{name} " in line and "line=" in line]
    assert len(found) % 2 == 0, found
    return found[:len(found) // 2]


@pytest.mark.parametrize("save", [
    pytest.param(lambda text: text.encode("utf-8-sig"), id="bom"),
    pytest.param(lambda text: text.replace("\n", "\r\n").encode("utf-16"), id="powershell"),
    pytest.param(lambda text: f"\ufeff{text}".encode("utf-16-be"), id="utf-16-be"),
    pytest.param(lambda text: text.replace("\n", "\r").encode(), id="cr"),
    pytest.param(lambda text: text.replace("\n", " \t\n").rstrip("\n").encode(), id="trailing-spaces"),
    pytest.param(lambda text: "# Küche\n".encode("latin-1") + text.encode(), id="latin-1-comment"),
])
def test_every_way_to_save_the_files_gives_the_same_access(files, save):
    menzil = files(save(ACL), save(f"åda b:{HASH}\n"))
    assert writable(menzil, ["site/a", "site/tür", "other"], "åda b") == ["site/a"]


def test_a_line_that_would_be_misread_is_refused_and_changes_nothing(files, tmp_path):
    menzil = files("user ada\ntopic a\n")
    for line, advice in (("topic deny\u00a0b", "U+00A0"), ("topic deny b\u00a0", "U+00A0"),
                         ("topic deny \u200bb", "U+200B"), ("user ada\u2060", "U+2060"),
                         ("topic deny b\ufeff/c", "U+FEFF"), ("topic deny b\x0b", "U+000B"),
                         ("topic deny b # why", "line of its own"), ("topic b # why", "line of its own"),
                         ("topic Deny b", "not an access type"), ("topic", "user NAME"), ("user", "user NAME")):
        (tmp_path / "acl").write_text(f"user ada\ntopic #\n{line}\n")
        said = menzil.reload()
        assert "not reloaded" in said and "acl:3: " in said and advice in said, said
    assert writable(menzil, ["a", "b"]) == ["a"]


def test_an_unusable_password_line_is_named_and_the_others_apply(files, tmp_path):
    menzil = files("user ada\ntopic a\n")
    for line, advice in ((f":{HASH}", "255 bytes"), (f"a:b:{HASH}", "USER:HASH"), (f"j\udcf6rg:{HASH}", "UTF-8"),
                         ("bob:", "USER:HASH"), (f"bob:{HASH}\u00a0", "U+00A0"), (f"{'b' * 256}:{HASH}", "255 bytes")):
        (tmp_path / "passwords").write_text(f"ada:{HASH}\n{line}\n", errors="surrogateescape")
        said = menzil.reload()
        assert "not reloaded" not in said and "line=2" in said and advice in said and HASH not in said, said
        assert writable(menzil, ["a", "b"]) == ["a"]


@pytest.mark.parametrize("line, advice, allowed", [
    ("topic write $share/workers/a", "no effect", []),
    ("topic read", "no topic", ["read"]),
    ("topic %u", "only in `pattern`", ["%u"]),
    ('topic write "a"', "quotes", ['"a"']),
    ("topic write\ta", "tab", ["a"]),
    ("user ada # the admin\ntopic a", "part of the user name", []),
    ("user anonymous\ntopic a", "also apply to anonymous", []),
])
def test_a_line_that_misleads_is_logged(files, line, advice, allowed):
    menzil = files(f"user ada\n{line}\n")
    [warning] = warnings(menzil, "acl")
    assert "line=2" in warning and advice in warning
    assert writable(menzil, ["a", "read", "%u", "ada", '"a"']) == allowed


def test_a_denying_pattern_wins_and_is_logged_where_it_overlaps(files):
    menzil = files("pattern deny site/lock\npattern deny other/#\npattern deny dev/%c/key\npattern deny dev/%c/pin\n"
                   "pattern deny home/%u\nuser ada\ntopic site/#\ntopic dev/c/key\ntopic home/bob\n"
                   "topic می\u200cرود\nuser bob\ntopic site/+\n")
    first, second = warnings(menzil, "acl")
    assert "line=1" in first and "line=3" in second and "pattern deny" in first
    assert writable(menzil, ["site/a", "site/lock", "dev/c/key", "می\u200cرود"]) == ["site/a", "می\u200cرود"]


def test_password_lines_are_split_as_in_mosquitto(files):
    menzil = files("", f"ada : {HASH}\nbob:{HASH}:comment\nno colon\neve\u200b:{HASH}\n")
    assert [menzil.knock(user=user, password="pw7").reason for user in ("ada", "bob", "eve")] == [0, 0, 0x86]
    first, second = warnings(menzil, "passwords")
    assert "line=3" in first and "no colon" in first and "line=4" in second and "U+200B" in second


@pytest.mark.parametrize("level", [3, 4, 5])
def test_an_empty_user_name_counts_as_none(node, level):
    allowing, refusing = node(), node(mqtt_anonymous="never")
    for password in (None, "", "anything"):
        assert allowing.knock(level=level, user="", password=password).reason == 0
        assert refusing.knock(level=level, user="", password=password).reason == (0x87 if level == 5 else 5)


def test_topic_rules_apply_by_an_unverified_name(files):
    menzil = files("topic lobby\nuser bob\ntopic site\npattern home/%u\n", mqtt_unverified_users="true")
    topics = ["lobby", "site", "home/bob", "home/eve", "home/anonymous"]
    assert writable(menzil, topics, "bob", "anything") == ["site", "home/bob"]
    assert writable(menzil, topics, "eve", None) == ["home/eve"]
    assert writable(menzil, topics, None, None) == writable(menzil, topics, "", "") == ["lobby"]
    assert menzil.knock(user="ada", password="wrong").reason == 0x86, "a known user needs its password"
    assert [menzil.knock(user="e" * length).reason for length in (244, 245)] == [0, 0x86]


def test_an_unverified_name_keeps_its_session_across_a_crash(files):
    menzil = files("user bob\ntopic site\n", mqtt_unverified_users="true")
    client = menzil.mqtt("panel", user="bob", **durable(5))
    assert client.subscribe(("site", 1)) == [1]
    client.disconnect()
    menzil.crash()
    menzil.mqtt(user="bob").publish("site", b"kept", 1)
    assert menzil.mqtt("panel", user="bob", present=True, **durable(5)).payloads(1) == [b"kept"]
    menzil.mqtt("panel", user="eve", present=False, **durable(5))


def test_unverified_names_have_only_the_access_of_anonymous_clients(node):
    menzil = node('[mqtt_listeners.open]\naddress = "127.0.0.1:0"\nunverified_users = true\n'
                  '[mqtt_listeners.closed]\naddress = "127.0.0.1:0"\nunverified_users = true\nanonymous = "never"\n')
    assert [menzil.knock(user="bob", at=at).reason for at in (None, "open", "closed")] == [0x86, 0, 0x86]
    menzil.api().put("users/anonymous", {"password": "unused", "tags": ""})
    menzil.api().put("permissions/%2F/anonymous", {"configure": "", "write": "", "read": ""})
    assert puback(menzil.mqtt("c", 5, user="bob", at="open"), "site") == 0x87
