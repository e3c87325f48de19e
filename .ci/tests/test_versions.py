"""Runs .ci/versions in a small repository, whose only commit is the release."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[1] / "versions"
POM = '<project xmlns="http://maven.apache.org/POM/4.0.0">{}</project>'
WORKSPACE = '[package]\nversion.workspace = true\n[workspace.package]\nversion = "1.0.0"\nedition = "2024"\n'
PACKAGES = {
    "Cargo.toml": WORKSPACE,
    "crates/engine/Cargo.toml": "[package]\nversion.workspace = true\n",
    "protocol/Cargo.toml": '[package]\nversion = "1.0.0"\nedition.workspace = true\n',
    "python/pyproject.toml": '[project]\nversion = "1.0.0"\n',
    "node/package.json": '{"version": "1.0.0"}',
    "java/pom.xml": POM.format("<version>1.0.0</version>"),
    "java/client/pom.xml": POM.format("<parent><version>1.0.0</version></parent>"),
    "helm/Chart.yaml": 'apiVersion: v2\nversion: 1.0.0\nappVersion: "0.1.0"\n',
}
UNPUBLISHED = {
    "fuzz/Cargo.toml": '[package]\nversion = "0.0.0"\npublish = false\n',
    "tools/package.json": '{"private": true}',
    "java/tests/pom.xml": POM.format("<version>0.0.0</version>"),
}
# The user's git settings and an outer repository must have no effect.
ENVIRONMENT = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}


class Versions(unittest.TestCase):
    def setUp(self):
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.git("init", "--quiet", "--initial-branch=main")
        for path, text in (PACKAGES | UNPUBLISHED).items():
            self.write(path, text)
        self.git("-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "--quiet", "--message=release")

    def git(self, *arguments):
        subprocess.run(["git", *arguments], cwd=self.top, env=ENVIRONMENT, check=True)

    def write(self, path, text):
        (self.top / path).parent.mkdir(parents=True, exist_ok=True)
        (self.top / path).write_text(text)
        self.git("add", path)

    def bump(self, *manifests):
        for manifest in manifests:
            self.write(manifest, PACKAGES[manifest].replace("1.0.0", "1.0.1"))

    def run_script(self, release):
        command = [sys.executable, SCRIPT, release]
        return subprocess.run(command, cwd=self.top, env=ENVIRONMENT, capture_output=True, text=True, check=False)

    def assert_reported(self, *manifests):
        done = self.run_script("HEAD")
        *lines, summary = done.stdout.splitlines()
        self.assertEqual({line.split()[0] for line in lines}, set(manifests))
        self.assertEqual(summary, f"versions: {len(manifests)} of {len(PACKAGES)} packages need a new version")
        self.assertEqual(done.returncode, int(bool(manifests)))

    def test_the_release_passes(self):
        self.assert_reported()

    def test_each_changed_package_fails_until_it_has_a_new_version(self):
        for manifest in PACKAGES:
            self.write(Path(manifest).with_name("source"), "new")
        self.assert_reported(*PACKAGES)
        self.bump(*PACKAGES)
        self.assert_reported()

    def test_only_the_changed_package_and_the_server_fail(self):
        self.write("python/source", "new")
        self.assert_reported("Cargo.toml", "python/pyproject.toml")

    def test_a_change_of_the_manifest_counts(self):
        self.bump("Cargo.toml")
        self.write("helm/Chart.yaml", PACKAGES["helm/Chart.yaml"].replace("0.1.0", "0.2.0"))
        self.assert_reported("helm/Chart.yaml")

    def test_a_field_that_a_crate_inherits_counts(self):
        self.write("Cargo.toml", WORKSPACE.replace("1.0.0", "1.0.1").replace("2024", "2027"))
        self.assert_reported("protocol/Cargo.toml")

    def test_only_crates_ship_their_tests(self):
        self.bump("Cargo.toml")
        for folder in ("protocol", "python", "node", "java"):
            self.write(f"{folder}/tests/source", "new")
        self.assert_reported("protocol/Cargo.toml")

    def test_new_and_unpublished_packages_pass(self):
        self.bump("Cargo.toml")
        self.write("new/package.json", PACKAGES["node/package.json"])
        for manifest in UNPUBLISHED:
            self.write(Path(manifest).with_name("source"), "new")
        self.assert_reported()

    def test_an_unknown_release_fails(self):
        self.assertEqual(self.run_script("missing").returncode, 1)
