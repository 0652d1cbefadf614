"""A Celery worker with default settings, whose prefetch of four is filled by tasks with a countdown."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from celery import Celery

LATER = 6

app = Celery("celery_worker", broker=os.environ.get("CELERY_WORKER_BROKER"))
# Remote control declares transient queues, which RabbitMQ 4.3 refuses by default.
app.conf.worker_enable_remote_control = False


@app.task(name="say")
def say(word: str) -> str:
    return word


@app.task(name="stamp")
def stamp(file: str) -> None:
    with Path(file).open("a") as output:
        output.write(f"{time.monotonic()} {os.getpid()}\n")


@contextlib.contextmanager
def worker_with_tasks(url: str, folder: Path) -> Iterator[Callable[[], str]]:
    """Sends tasks for later and one for now, and starts a worker. Yields a function that reads its log."""
    with Celery(broker=url) as client:
        for _ in range(LATER):
            client.send_task("say", ["later"], countdown=600)
        client.send_task("say", ["now"])
    with running_worker(url, folder / "worker.log") as log:
        yield log


@contextlib.contextmanager
def running_worker(url: str, log: Path) -> Iterator[Callable[[], str]]:
    command = [sys.executable, "-m", "celery", "-A", __name__, "worker", "--concurrency=1", "--loglevel=INFO",
               "--without-gossip", "--without-mingle"]
    with log.open("wb") as output:
        worker = subprocess.Popen(command, cwd=Path(__file__).parents[1],
                                  env=os.environ | {"CELERY_WORKER_BROKER": url},
                                  stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)
    try:
        yield log.read_text
    finally:
        os.killpg(worker.pid, 9)
        worker.wait()


def check_that_the_task_for_now_runs(url: str, folder: Path) -> None:
    with worker_with_tasks(url, folder) as log:
        deadline = time.monotonic() + 120
        while "s: 'now'" not in log():
            assert time.monotonic() < deadline, log()
            time.sleep(0.1)
        assert (log().count("] received"), log().count("] succeeded")) == (LATER + 1, 1)
