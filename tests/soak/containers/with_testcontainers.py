"""with_testcontainers.py MODULE IMAGE: sends a message through a Testcontainers module, and prints what arrives."""

import sys

import pika  # type: ignore
from paho.mqtt import subscribe  # type: ignore
from testcontainers.community.mqtt import MosquittoContainer  # type: ignore
from testcontainers.community.rabbitmq import RabbitMqContainer  # type: ignore


def rabbitmq(image: str, **login: str) -> bytes:
    with RabbitMqContainer(image, **login) as container:
        with pika.BlockingConnection(container.get_connection_params()) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("orders", durable=True)
            channel.basic_publish("", "orders", b"hello")
            return channel.basic_get("orders")[2]


def mosquitto(image: str) -> bytes:
    with MosquittoContainer(image) as container:
        container.get_client().publish("orders", "hello", qos=1, retain=True).wait_for_publish(60)
        host, port = container.get_container_host_ip(), int(container.get_exposed_port(1883))
        return subscribe.simple("orders", hostname=host, port=port).payload


if __name__ == "__main__":
    module, image = sys.argv[1:]
    modules = {
        "rabbitmq": lambda: rabbitmq(image),
        "rabbitmq-with-user": lambda: rabbitmq(image, username="app", password="secret", vhost="shop"),
        "mosquitto": lambda: mosquitto(image),
    }
    print(modules[module]().decode())
