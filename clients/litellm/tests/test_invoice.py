"""Runs the blocks of docs/billing/litellm.md, with the real proxy and stand-ins for the provider and Stripe."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import unittest
from contextlib import suppress
from pathlib import Path

from provider import Provider
from proxy import CLIENTS, OFFLINE, PATIENCE, free_port

PAGE = (CLIENTS.parent / "docs/billing/litellm.md").read_text("utf-8")
FILES = dict(re.findall(r"^```\w+ file=(\S+)\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE))


def blocks(language):
    return re.findall(rf"^```{language}(?: [^\n]*)?\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


def kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Invoice(unittest.TestCase):
    def test_the_page_leads_to_its_meter_event(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        folder = Path(temporary.name)
        for name, text in FILES.items():
            (folder / name).write_text(text)
        (folder / "tollkeeper").symlink_to(os.path.abspath(os.environ["TOLLKEEPER"]))

        provider = Provider()
        self.addCleanup(provider.server_close)
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        self.addCleanup(provider.shutdown)

        ports = {port: str(free_port()) for port in ("4000", "7440", "7442", "8091")}
        script = re.sub(rf"\b({'|'.join(ports)})\b", lambda port: ports[port[0]], "".join(blocks("sh")))
        # PYTHONPATH replaces the installation, which would leave a copy of the client in the shared environment.
        script = re.sub(r"(?m)^pip install .*$", "", script)
        server = f"127.0.0.1:{ports['7440']}"
        environment = OFFLINE | {
            "PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "CHECKOUT": str(CLIENTS.parent),
            "PYTHONPATH": str(CLIENTS / "python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "OPENAI_API_BASE": f"{provider.url}/well",
            "OPENAI_API_KEY": "none",
            "LITELLM_MASTER_KEY": "sk-" + os.urandom(16).hex(),
            "TOLLKEEPER_LISTEN": server,
            "TOLLKEEPER_SERVER": server,
            "TOLLKEEPER_ADMIN": f"127.0.0.1:{ports['7442']}",
            "TOLLKEEPER_TIMEOUT": "60",
        }
        with (folder / "shell.log").open("w") as log:
            shell = subprocess.Popen(
                ["bash", "-ec", script], cwd=folder, env=environment, stdout=log, stderr=log, start_new_session=True
            )
        self.addCleanup(kill_group, shell)
        with suppress(subprocess.TimeoutExpired):
            shell.wait(2 * PATIENCE)

        logs = "".join(f"\n{path.name}:\n{path.read_text()[-2000:]}" for path in folder.glob("*.log"))
        self.assertEqual((shell.returncode, provider.faults), (0, []), logs)
        self.assertTrue((folder / "shell.log").read_text().endswith(blocks("text")[0]), logs)
