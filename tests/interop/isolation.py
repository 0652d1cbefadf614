"""Keeps the settings of whoever runs the tests away from the brokers and commands under test.

Such a setting can name a real server. For example, a test broker that loaded the user's definitions would run their
shovels, and take real messages into a directory that is then deleted.
"""

import os

# Celery and the clients of buckets, collectors and PostgreSQL can prefer their variables to what a test names.
SETTING_PREFIXES = ("MENZIL_", "RABBITMQ_", "CELERY_", "AWS_", "OTEL_", "PG")
TEST_OPTION_PREFIXES = ("MENZIL_TEST_", "MENZIL_BINARY", "MENZIL_COMMIT")
IS_CLEARED = "INTEROP_SETTINGS_CLEARED"


def clear_inherited_settings() -> None:
    """Removes the settings from the environment. A child process keeps those that the tests set for it."""
    if IS_CLEARED in os.environ:
        return
    os.environ[IS_CLEARED] = "1"
    for name in list(os.environ):
        if name.startswith(SETTING_PREFIXES) and not name.startswith(TEST_OPTION_PREFIXES):
            del os.environ[name]
