"""The variables by which tests and developers change what an application's settings say."""

import os

OFF, TEST_SERVER = "TOLLKEEPER_OFF", "TOLLKEEPER_TEST_SERVER"


def is_off() -> bool:
    """Whether the middleware lets every request pass."""
    value = os.environ.get(OFF, "")
    if value not in ("", "0", "false", "1", "true"):
        raise ValueError(f"{OFF} must be 1, true, 0 or false, but is {value!r}")
    return value in ("1", "true")


def server_for_tests() -> str | None:
    """The server that takes the place of those in the settings. It needs no token and no TLS."""
    return os.environ.get(TEST_SERVER) or None
