"""Command lines in which the programs of RabbitMQ and mosquitto are links to Menzil."""

import contextlib
import re
import shlex
import subprocess

from command_line import linked_programs


class Shell:
    def __init__(self, folder):
        self.folder = folder
        self.env = linked_programs(folder) | {"MENZIL_DATA_DIR": str(folder / "data")}

    def run(self, line, code=0):
        done = subprocess.run(shlex.split(line), env=self.env, cwd=self.folder, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, timeout=120)
        assert done.returncode == code, (line, done.stdout, done.stderr)
        return done

    def __call__(self, line, code=0):
        """Standard output, or standard error of a command that is to fail."""
        done = self.run(line, code)
        return done.stderr if code else done.stdout

    @contextlib.contextmanager
    def server(self, line, ready):
        """Runs a server until it logs `ready`, and stops it after the block."""
        with subprocess.Popen(shlex.split(line), env=self.env, cwd=self.folder, stdout=subprocess.PIPE,
                              stderr=subprocess.PIPE, text=True) as process:
            try:
                process.log = ""
                while not re.search(ready, process.log, re.M):
                    logged = process.stderr.readline()
                    assert logged, process.log
                    process.log += logged
                process.listeners = dict(word.split("=", 1) for word in process.stdout.readline().split()[2:])
                yield process
            finally:
                process.terminate()
                process.communicate()
