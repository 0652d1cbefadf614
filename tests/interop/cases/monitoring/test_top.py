"""`menzil top`: snapshots, and the interactive screen on a pseudo-terminal."""

import contextlib
import fcntl
import http.server
import json
import os
import pty
import re
import select
import signal
import subprocess
import termios
import threading
import time

import pytest

from command_line import binary, menzil
from management import message, path
from mqtt_node import node  # noqa: F401

HOSTILE = "a\x1b]0;title\x07\x9b2J\u202eb"
ESCAPED = r"a\u{1b}]0;title\u{7}\u{9b}2J\u{202e}b"
DOWN, END, ESCAPE = "\x1b[B", "\x1b[F", "\x1b"


class Terminal:
    """Runs `menzil top`, and interprets the few control sequences that it uses."""

    def __init__(self, *words):
        self.master, self.slave = pty.openpty()
        self.modes, self.output = termios.tcgetattr(self.slave), b""
        self.resize(24, 100)
        self.process = subprocess.Popen(
            [binary(), "top", "--interval", "1", *map(str, words)], stdin=self.slave, stdout=self.slave,
            stderr=self.slave, env={**os.environ, "TERM": "xterm"}, start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY))

    def resize(self, rows, columns):
        termios.tcsetwinsize(self.master, (rows, columns))

    def press(self, keys):
        os.write(self.master, keys.encode())

    def screen(self):
        while select.select([self.master], [], [], 0.05)[0]:
            self.output += os.read(self.master, 65536)
        cells, row, column = {}, 1, 1
        for numbers, command, character in re.findall(r"\x1b\[([?\d;]*)(\w)|(.)", self.output.decode(errors="ignore")):
            if command == "H":
                row, column = map(int, numbers.split(";"))
            elif command == "J":
                cells.clear()
            elif character:
                cells[row, column] = character
                column += 1
        return "\n".join("".join(cells.get((y, x), " ") for x in range(1, 131)).rstrip() for y in range(1, 41))

    def shows(self, pattern):
        deadline = time.monotonic() + 30
        while not re.search(pattern, screen := self.screen()):
            assert time.monotonic() < deadline, f"no {pattern!r} in\n{screen}"
        return screen

    def exits_and_is_restored(self):
        assert self.process.wait(30) == 0
        self.screen()
        assert termios.tcgetattr(self.slave) == self.modes
        assert self.output.endswith(b"\x1b[?25h\x1b[?1049l")  # The cursor and the main screen.

    def close(self):
        self.process.kill()
        self.process.wait()
        for descriptor in self.master, self.slave:
            if descriptor is not None:
                os.close(descriptor)


@pytest.fixture
def server(node):
    started = node()
    queues = [{"vhost": "/", "name": name} for name in [HOSTILE, *(f"q{number:02}" for number in range(49))]]
    started.api().post("definitions", {"queues": queues})
    for queue in "q07", "q07", "q31":
        started.api().post("exchanges/%2F/amq.default/publish", message(queue, "x"))
    return started


@pytest.fixture
def top(server):
    with contextlib.closing(Terminal("--data-dir", server.data)) as terminal:
        terminal.shows("1-16 of 50")
        yield terminal


def test_without_a_terminal_it_prints_one_sorted_page(server):
    text = menzil("top", "--url", f"http://{server.host}:{server.ports['http']}")
    assert re.search(r"3 ready.*Queues 1-20 of 50\nName.*?\nq07 +/ +classic +2 .*?\nq31 ", text, re.DOTALL), text
    text = menzil("top", "--data-dir", server.data, "--sort", "name")
    assert f"\n{ESCAPED} " in text and "\x1b" not in text
    with server.mqtt("thermostat").sock:
        assert " thermostat " in menzil("top", "--data-dir", server.data, "--tab", "connections", "--filter", "thermo")


def test_errors_at_the_start_name_the_cause(server):
    assert "expected one of name, vhost" in menzil("top", "--data-dir", server.data, "--sort", "size", code=2)
    assert "is a server running" in menzil("top", "--data-dir", server.folder, code=1)


def test_keys_sort_page_filter_and_select_a_list(top):
    top.press("n")
    top.shows(rf"Name↑.*\n{re.escape(ESCAPED[:12])}.*\nq00 ")
    assert b"\x1b]" not in top.output and "\u202e".encode() not in top.output
    top.press(DOWN)
    top.shows(r"17-32 of 50\n.*\nq15 ")
    top.press("n")
    top.shows(r"1-16 of 50\nName↓.*\nq48 ")
    top.press("/q3&\x7f\r")
    top.shows(r'1-10 of 10 matching "q3"\n.*\nq39 ')
    top.press(ESCAPE)
    top.shows("1-16 of 50\n")
    top.press("3")
    top.shows(r"amq\.topic +/ +topic")
    top.press("q")
    top.exits_and_is_restored()


def test_a_paused_screen_keeps_its_figures(top, server):
    top.press(" ")
    top.shows("Paused")
    server.api().delete("queues/%2F/q07")
    time.sleep(2.5)
    assert "q07" in top.screen()
    top.press(" ")
    top.shows("1-16 of 49")


def test_a_page_that_no_longer_exists_is_left(top, server):
    top.press(END)
    top.shows("49-50 of 50")
    for number in range(40):
        server.api().delete(path("queues", "/", f"q{number:02}"))
    top.shows("1-10 of 10")


def test_any_size_works(top):
    for rows, columns in (1, 1), (3, 200), (40, 5), (8, 60):
        top.resize(rows, columns)
        top.screen()
    assert "Vhost" not in top.shows(r"1-4 of 50\nName +Ready↓.*\nq07 +2 ")
    top.resize(30, 120)
    top.shows("1-22 of 50\nName +Vhost")


def test_a_lost_server_is_announced_and_found_again(top, server):
    server.kill9()
    assert "q07" in top.shows("retrying: cannot reach")
    server.start()
    top.shows(r"^Menzil ")


def test_keys_work_while_a_request_hangs(top, server):
    server.process.send_signal(signal.SIGSTOP)
    try:
        top.shows("No update for")
        top.press("2")
        top.shows(r"\[2 Connections\].*loading")
        top.press("\x03")
        top.exits_and_is_restored()
    finally:
        server.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_restores_the_terminal(top, stop):
    top.process.send_signal(stop)
    top.exits_and_is_restored()


def test_it_exits_when_its_terminal_closes(top):
    os.close(top.master)
    top.master = None
    assert top.process.wait(30) in (0, 1)


@pytest.mark.parametrize(("doctor", "line"), [
    (None, None),
    ({"findings": []}, "Findings  none"),
    ({"findings": [{"severity": "warning", "text": "slow"}, {"severity": "serious", "text": HOSTILE}]},
     f"Findings  1 of 2, serious: {ESCAPED}"),
])
def test_every_field_and_the_findings_are_optional(doctor, line):
    answers = {"/api/overview": {}, "/api/queues": [{"name": "bare", "messages_ready": "many"}], "/api/doctor": doctor}

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            answer = answers[self.path.partition("?")[0]]
            self.send_response(404 if answer is None else 200)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as other:
        threading.Thread(target=other.serve_forever, daemon=True).start()
        lines = menzil("top", "--url", f"http://127.0.0.1:{other.server_port}").splitlines()
        other.shutdown()
    assert lines[-1].split() == ["bare", *"-" * 10]
    assert next((one for one in lines if one.startswith("Findings")), None) == line
