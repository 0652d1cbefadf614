"""Celery raises its prefetch for each task that it holds for later. tests/soak runs the same against RabbitMQ."""

from mqtt_node import node  # noqa: F401
from support.celery_worker import check_that_the_task_for_now_runs


def test_tasks_for_later_do_not_block_a_task_for_now(node, tmp_path):
    server = node()
    check_that_the_task_for_now_runs(f"amqp://guest:guest@{server.host}:{server.port}", tmp_path)
