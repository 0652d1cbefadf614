"""The ARM64 build of `make dist`, under qemu."""

import dist_files
from dist_files import ARM64


def test_the_rust_tests_of_the_journal():
    dist_files.toolchain.cargo(ARM64, "test", "-p", "menzil-journal", "--lib", "--tests")
