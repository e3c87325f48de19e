"""Runs a copy of .ci/run, in which a stub replaces each program and script that builds, installs or checks."""

import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parents[1]
[LAST_RELEASE] = re.findall(r"(?m)^last_release=(\w+)", (CI / "steps").read_text())
PROGRAMS = """actionlint apt-get cargo cargo-deny checkstyle chromedriver chrt dpkg envoy git helm kustomize micromamba
    mypy promtool python3 redis-server ruff shellcheck strace sudo valkey-server"""
SCRIPTS = f""".ci/clients-of-release .ci/filters .ci/lint .ci/sbom .ci/versions clients/tests/run deploy/check
    clients/go/tests/check clients/java/tests/check clients/node/tests/check clients/python/tests/check protocol/tests/check
    deploy/tests/first-steps site/build.py tests/billing/run tests/differential/run tests/redis/callers/build tests/transcript
    target/debug/tollkeeper target/releases/{LAST_RELEASE}"""
# Records its command line, and fails if that starts with $FAILING.
STUB = """#!/bin/bash
command="${0##*/} $*"
echo "$command" >>"$CALLS"
case $command in
"$FAILING"*) exit 3 ;;
"cargo serve") trap 'exit 0' TERM; echo "unoptimized build ready at binary 127.0.0.1:1"; while sleep 0.05; do :; done ;;
"cargo demo"*) echo "holds. Callers and cluster both count" ;;
esac
"""
# In the order in which their results are reported.
WHOLE_RUN = """fmt ci-tests versions lint java redis-callers release-build site packages clients spring manual guards deploy
    first-steps debug-builds differential test more-tests filters package readme sbom deny advisories clippy+doc"""


class Run(unittest.TestCase):
    def setUp(self):
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in [*SCRIPTS.split(), *(f"bin/{program}" for program in PROGRAMS.split())]:
            self.write(name, STUB)
        for gateway in ("nginx", "haproxy", "caddy", "traefik"):
            self.write(f"target/gateways/{gateway}/whole", "")
        for name in ("run", "steps"):
            shutil.copy(CI / name, self.top / ".ci")

    def write(self, name, text):
        path = self.top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def run_steps(self, *names, code=0, failing="nothing"):
        """Returns the steps that reported a result. Sets `output`, and `calls` to the stubs' command lines."""
        self.write("calls", "")
        environment = {"PATH": f"{self.top}/bin:/usr/bin:/bin", "CALLS": str(self.top / "calls"), "FAILING": failing}
        command = [self.top / ".ci/run", *names]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
        self.output, self.calls = done.stdout + done.stderr, (self.top / "calls").read_text().splitlines()
        self.assertEqual(done.returncode, code, self.output)
        return re.findall(r"(?m)^== \[\d+ s\] ([\w+-]+)", done.stdout)

    def test_a_whole_run_has_every_step_but_quick(self):
        self.assertEqual(self.run_steps(), WHOLE_RUN.split())
        self.assertTrue(self.output.endswith("all passed\n"), self.output)

    def test_an_unknown_name_lists_the_steps_and_runs_none(self):
        self.assertEqual(self.run_steps("fmt", "nope", code=1), [])
        self.assertEqual(self.calls, [])
        [listed] = re.findall("there is no step nope; choose from: (.*)", self.output)
        self.assertCountEqual(listed.split(), [*WHOLE_RUN.split(), "quick", "tools"])

    def test_a_step_without_needs_builds_and_installs_nothing(self):
        self.assertEqual(self.run_steps("fmt"), ["fmt"])
        self.assertEqual([call for call in self.calls if not call.startswith("git ")], ["cargo fmt --all --check"])

    def test_steps_run_once_in_the_usual_order_after_what_they_need(self):
        steps = self.run_steps("differential", "site", "site")
        self.assertEqual(steps, ["release-build", "site", "debug-builds", "differential"])

    def test_a_background_step_gets_its_tools_and_is_collected(self):
        self.assertEqual(self.run_steps("manual"), ["release-build", "manual"])
        self.assertIn("dpkg -s libfaketime", self.calls)

    def test_a_failed_need_stops_the_run(self):
        self.assertEqual(self.run_steps("site", code=3, failing="cargo build"), ["release-build"])
        self.assertIn("FAILED: release-build", self.output)

    def test_quick_stops_at_its_first_failure(self):
        for failing, code, commands in ("nothing", 0, ["fmt", "clippy", "test"]), ("cargo clippy", 3, ["fmt", "clippy"]):
            self.assertEqual(self.run_steps("quick", code=code, failing=failing), ["quick"])
            self.assertEqual([call.split()[1] for call in self.calls if call.startswith("cargo ")], commands)
