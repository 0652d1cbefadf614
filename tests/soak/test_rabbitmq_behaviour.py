"""What RabbitMQ 4 does with Celery's countdown tasks, mirroring keys and misplaced arguments."""

import pytest

import serve
from support.celery_worker import check_that_the_task_for_now_runs


@pytest.fixture(scope="module")
def rabbitmq():
    server = serve.RabbitMq4()
    try:
        server.start()
        yield server
    finally:
        server.close()


def test_tasks_for_later_do_not_block_a_task_for_now(rabbitmq, tmp_path):
    """Celery sends global=true to RabbitMQ, which honours it before version 4.3. To Menzil it sends global=false."""
    check_that_the_task_for_now_runs(f"amqp://guest:guest@{rabbitmq.host}:{rabbitmq.port}", tmp_path)


def test_mirroring_keys_are_refused(rabbitmq):
    policy = {"vhost": "/", "name": "ha", "pattern": "", "definition": {"ha-mode": "all", "max-length": 1}}
    for request in ("PUT", "policies/%2F/ha", policy), ("POST", "definitions", {"policies": [policy]}):
        answer = rabbitmq.api().request(*request)
        assert answer.status == 400 and "not recognised policy settings" in answer.json["reason"]


def test_arguments_of_another_kind_of_object_are_accepted(rabbitmq):
    api = rabbitmq.api()
    api.put("queues/%2F/q", {"durable": True, "arguments": {"x-delayed-type": "direct"}})
    api.put("exchanges/%2F/x", {"type": "direct", "arguments": {"x-delayed-retry-min": 5, "x-message-ttl": 5}})
    api.put("policies/%2F/p", {"pattern": "^q$", "definition": {"queue-master-locator": "min-masters"}})
