"""A Menzil under a profile: a settings file of this folder."""

import contextlib
import pathlib
import sys

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
sys.path.insert(0, str(HERE.parent / "interop"))

import broker  # noqa: E402

BINARY = str(ROOT / "target" / "debug" / "menzil")


@contextlib.contextmanager
def menzil(binary, profile):
    """Empty, on free ports, and gone at the end. Without a profile it has the defaults."""
    one = broker.Menzil(binary)
    if profile:
        one.settings += ["--config", str(HERE / profile)]
    try:
        one.fresh()
        yield one
    finally:
        one.close()
