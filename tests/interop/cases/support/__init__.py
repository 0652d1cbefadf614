"""The fixtures and helpers that the wire tests and the soak tests share."""

import pkgutil

import pytest

# Without this, pytest shows the operands of a failed assertion only in test files.
pytest.register_assert_rewrite(*(module.name for module in pkgutil.iter_modules(__path__, f"{__name__}.")))
