"""Definitions and key files as editors save them, and a directory of definitions."""

import json

import pytest

from command_line import NO_PORTS, Ctl, menzil
from mqtt_node import node  # noqa: F401

FORMS = {
    "plain": lambda text: text.encode(),
    "mark and CRLF": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "trailing spaces": lambda text: text.replace("\n", "  \n").encode(),
    "PowerShell": lambda text: ("\ufeff" + text.replace("\n", "\r\n")).encode("utf-16-le"),
    "UTF-16 BE": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
}


def queues(*names, **fields):
    """Each queue is on a line of its own, from the second."""
    entries = [json.dumps({"vhost": "/", "name": name, **fields}, ensure_ascii=False) for name in names]
    return '{"queues": [\n' + ",\n".join(entries) + "\n]}\n"


def upload(content):
    return (b'--b\r\nContent-Disposition: form-data; name="other"\r\n\r\nx\r\n'
            b'--b\r\nContent-Disposition: form-data; name="file"; filename="d.json"\r\n\r\n'
            + content + b"\r\n--b--\r\n")


def names(server):
    return {queue["name"] for queue in server.api().get("queues")}


def refused_start(data, definitions):
    return menzil("server", *NO_PORTS, "--data-dir", data, "--definitions", definitions, code=1)


def skipped(server):
    """Stops the server, and returns what its start has left out of the definitions."""
    findings = server.api().get("doctor")["findings"]
    server.stop()
    return next(one["text"] for one in findings if one["object"] == "definitions")


def test_every_form_gives_the_same_definitions(node, tmp_path):
    (tmp_path / "start").mkdir()
    for form, encode in FORMS.items():
        (tmp_path / "start" / f"{form}.json").write_bytes(encode(queues(f"küche start {form}")))
    server, file = node(definitions=tmp_path / "start"), tmp_path / "file.json"
    for form, encode in FORMS.items():
        server.api().post("definitions", encode(queues(f"küche post {form}")))
        server.api().post("definitions", upload(encode(queues(f"küche upload {form}"))))
        file.write_bytes(encode(queues(f"küche ctl {form}")))
        Ctl(server)("import_definitions", file)
        menzil("explain", "route", "--definitions", file, "--key", f"küche ctl {form}")
    assert names(server) == {f"küche {way} {form}" for way in ("start", "post", "upload", "ctl") for form in FORMS}


def test_errors_name_the_file_the_line_and_the_fix(node, tmp_path):
    server, file = node(), tmp_path / "file.json"
    wrong = queues("a", "b").replace('"b"', '"b", "arguments": {"x-max-length": -1}')
    cases = [(encode(wrong), 'line 3, queues[1] "b": PRECONDITION_FAILED', "x-max-length") for encode in FORMS.values()]
    for content, place, fix in [
        *cases,
        (queues("a", "küche").encode("latin-1"), "line 3: ", "save the whole file as UTF-8"),
        (b'{\r"queues": [],\r}', "line 3, column 1", "remove the comma"),
        (b'{\n// none\n}', "line 2, column 1", "no comments"),
        (b'{\n"policies": [{"pattern": "a\\.b"}]}', "line 2, ", "write a backslash as \\\\"),
        (b"", "line 1, ", "the file is empty"),
    ]:
        file.write_bytes(content)
        at_start = skipped(node(definitions=file)) if "queues[" in place else refused_start(tmp_path / "data", file)
        for error in (Ctl(server)("import_definitions", file, code=69), at_start):
            assert f"{file}: {place}" in error and fix in error, error
        answer = server.api().request("POST", "definitions", upload(content), dry_run="true")
        assert answer.json["reason"].startswith(place)
    assert names(server) == set()


def test_a_directory_is_one_import_in_name_order(node, tmp_path):
    def policy(length):
        return json.dumps({"policies": [{"vhost": "/", "name": "p", "pattern": "",
                                         "definition": {"max-length": length}}]})

    folder = tmp_path / "definitions"
    (folder / "..data").mkdir(parents=True)
    (folder / "old").mkdir()
    # A Kubernetes volume has links into a hidden directory.
    (folder / "..data" / "10.json").write_text(queues("a", "b"))
    (folder / "10.json").symlink_to("..data/10.json")
    for name, content in {"30.json": policy(3), "20.json": policy(2),
                          "30.json~": policy(1), ".30.json.swp": "\0"}.items():
        (folder / name).write_text(content)
    server = node(definitions=folder)
    assert names(server) == {"a", "b"}
    assert server.api().get("policies/%2F/p")["definition"] == {"max-length": 3}
    server.stop()

    (folder / "40.json").write_text(queues("c"))
    (folder / "50.json").write_text(queues("d", "a", durable=False))
    server.start()
    assert names(server) == {"a", "b", "c", "d"}
    for started in (server, node(definitions=folder)):
        assert f'{folder}/50.json: line 3, queues[1] "a": ' in skipped(started)


@pytest.fixture
def explain(tmp_path):
    (tmp_path / "file.json").write_text(queues("küche", "#1"))

    def _explain(keys, code=0):
        (tmp_path / "keys").write_bytes(keys)
        return menzil("explain", "route", "--definitions", tmp_path / "file.json",
                      "--keys", tmp_path / "keys", code=code)

    return _explain


def test_every_form_gives_the_same_keys(explain):
    clean = explain("küche\n#1\n".encode())
    assert clean.endswith("2 keys, each reaches a queue\n")
    for form, encode in FORMS.items():
        assert explain(encode("# keys\nküche\n  \n\t\n#\n#1\n")) == clean, form


def test_latin_1_is_accepted_only_in_the_comments_of_keys(explain):
    assert explain(b"# K\xfcche\n#1\n") == explain(b"#1\n")
    assert "keys: line 2: the line is not valid UTF-8" in explain(b"#1\n#k\xfcche\n", code=1)
