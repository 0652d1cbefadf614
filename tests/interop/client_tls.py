"""TLS listeners for the test suites of py-amqp, aiormq and aio-pika.

Some of their tests have port 5671 written into them, so each broker gets a loopback address of its own.
Each function configures a broker that has not started, and returns the directory in which the suite runs.
"""

import random
import shutil
import subprocess
from pathlib import Path

from broker import Menzil

# The ids of the tests that need the listener.
TESTS = r"tls|amqps|test_ssl_verification|test_ssl_context$"


def py_amqp(broker: Menzil, source: Path) -> Path:
    """Its source distribution lacks t/certs, so a copy gets new certificates; the "broken" one is of another CA."""
    copy = Path(shutil.copytree(source, broker.folder / "source"))
    trusted, untrusted = _certificates(broker, "trusted"), _certificates(broker, "untrusted")
    (copy / "t/certs").mkdir()
    shutil.copy(trusted / "ca.pem", copy / "t/certs/ca_certificate.pem")
    for directory, suffix in (trusted, ""), (untrusted, "_broken"):
        shutil.copy(directory / "client-guest.pem", copy / f"t/certs/client_certificate{suffix}.pem")
        shutil.copy(directory / "client-guest.key", copy / f"t/certs/client_key{suffix}.pem")
    _listen(broker, trusted, f"tls_client_ca={trusted}/ca.pem")
    return copy


def aiormq(broker: Menzil, source: Path) -> Path:
    certificates = source / "tests/certs"
    _listen(broker, certificates, f"tls_client_ca={certificates}/ca.pem", "tls_client_optional=amqp_tls")
    return source


def aio_pika(broker: Menzil, source: Path) -> Path:
    _listen(broker, _certificates(broker, "tls"))
    return source


def _certificates(broker: Menzil, name: str) -> Path:
    directory: Path = broker.folder / name
    subprocess.run([broker.binary, "tls", "dev", "--dir", directory], check=True, capture_output=True)
    return directory


def _listen(broker: Menzil, certificates: Path, *settings: str) -> None:
    broker.host = "127." + ".".join(str(random.randint(1, 254)) for _ in range(3))
    for setting in (f"amqp_tls={broker.host}:5671", f"tls_certificate={certificates}/server.pem",
                    f"tls_key={certificates}/server.key", *settings):
        broker.settings += ["--set", setting]
