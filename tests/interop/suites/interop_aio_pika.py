"""A pytest plugin: aio-pika's tests ask Docker for a broker; this hands them the one at AMQP_URL.

The tests themselves stay as published; only the two names of their `docker_client` that would talk to
Docker are replaced, before their conftest imports them.
"""

import os
import sys
import urllib.parse

sys.path.insert(0, os.getcwd())

from tests import docker_client  # noqa: E402


class NoDocker:
    def __init__(self, _host_info=None):
        pass

    def run(self, _image, ports, environment=None):
        broker = urllib.parse.urlsplit(os.environ["AMQP_URL"])
        return docker_client.ContainerInfo(id="interop", host=broker.hostname,
                                           ports={port: 5671 if port == "5671/tcp" else broker.port for port in ports})

    def kill(self, _container):
        pass

    def remove(self, _container):
        pass


docker_client.DockerClient = NoDocker
docker_client.check_docker_available = lambda: None
