"""Environment variables that override an application's settings in tests and development."""

import os

OFF, TEST_SERVER = "TOLLKEEPER_OFF", "TOLLKEEPER_TEST_SERVER"


def is_off() -> bool:
    """Return whether `TOLLKEEPER_OFF` disables all middleware checks. Raise `ValueError` for an invalid value."""
    value = os.environ.get(OFF, "")
    if value not in ("", "0", "false", "1", "true"):
        raise ValueError(f"{OFF} must be 1, true, 0 or false, but is {value!r}")
    return value in ("1", "true")


def server_for_tests() -> str | None:
    """Return the address in `TOLLKEEPER_TEST_SERVER`, or None.

    This server replaces the configured servers, and is used without a token or TLS.
    """
    return os.environ.get(TEST_SERVER) or None
