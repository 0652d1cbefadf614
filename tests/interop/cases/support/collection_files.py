"""The SQLite files of collections: their paths, and ways to damage and restore them."""

import re

import install
from command_line import menzil

RELEASE = install.HERE / "releases" / "0.2.0" / "collections.tar.gz"
FILE = "collections/menzil.sqlite"


def overwrite(file, at, data):
    with file.open("r+b") as opened:
        opened.seek(at)
        opened.write(data)


def restore(broker, backup, name, *until, warning=None):
    """Restores and starts the broker on the result."""
    data = broker.data.parent / name
    said = menzil("restore", backup, "--data-dir", data, *until)
    assert "no damage was found" in said and (warning in said if warning else "warning" not in said), said
    broker.kill9()
    broker.data = data
    broker.start()


def checkpoint(broker):
    """Afterwards, a backup cannot take the earlier documents from the journal."""
    broker.stop()
    broker.start()


def positions(backup, pattern):
    return re.findall(rf"^(\d+:\d+) .*{pattern}", menzil("journal", "dump", backup), re.M)
