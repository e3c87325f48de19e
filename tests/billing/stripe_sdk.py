"""Installs Stripe's own SDK under the target directory, and imports it."""

import functools
import importlib
import os
import subprocess
import sys
from pathlib import Path

VERSION = "17.2.0"
INSTALL_SECONDS_MAX = 180
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path(__file__).resolve().parents[2] / "target")
FOLDER = TARGET.resolve() / f"stripe-{VERSION}"


@functools.cache
def install():
    if (FOLDER / "whole").exists():
        return True

    venv = [sys.executable, "-m", "venv", "--clear", FOLDER]
    pip = [FOLDER / "bin/pip", "install", "-q", "--no-compile", "--disable-pip-version-check", "--retries=1"]
    try:
        for command in (venv, [*pip, f"--target={FOLDER / 'packages'}", f"stripe=={VERSION}"]):
            subprocess.run(command, check=True, timeout=INSTALL_SECONDS_MAX)
    except (OSError, subprocess.SubprocessError) as error:
        print(f"\nSKIPPED the tests with Stripe's SDK, which is unavailable: {error}", file=sys.stderr)
        return False
    (FOLDER / "whole").touch()
    return True


def load_sdk(test):
    if not install():
        test.skipTest("Stripe's SDK is unavailable")
    sys.path.insert(0, str(FOLDER / "packages"))
    importlib.import_module("stripe.params.billing")
    sdk = importlib.import_module("stripe")
    sdk.enable_telemetry = False
    return sdk
