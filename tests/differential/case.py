"""One seed's policy and steps, and everything that a binary responds to them.

The old binary runs the first steps alone. Both binaries then continue from copies of its data directory. They therefore
share the secret of their hashes, and the new binary must find the counters, permits and totals that the old one stored.
"""
import copy
import random
import re
import shutil
import subprocess
import time
from collections import namedtuple
from contextlib import closing, contextmanager
from http.client import HTTPException

from binary import BinaryFrontend
from envoy import EnvoyFrontend
from frontends import AdminFrontend, ForwardAuthFrontend, JsonFrontend, RedisFrontend
from node import Node, NodeError
from policies import ApiGenerator, features, to_toml
from steps import StepGenerator

APIS = ["shop", "llm", "files"]
API_WITH_TOTALS = "shop"
STEPS = 600
FIRST_STEPS = 80
ATTEMPTS_MAX = 200
# A node notices its leader at a timer tick. Before that tick, a long step of the clock would look like an outage.
FIRST_TICK_MS = 100
FRONTENDS = {"binary": BinaryFrontend, "json": JsonFrontend, "forward-auth": ForwardAuthFrontend, "redis": RedisFrontend,
             "envoy": EnvoyFrontend, "admin": AdminFrontend}
# The metrics that measure the machine or real time, or count work that a node does on its own schedule.
UNREPEATABLE_METRICS = re.compile(r"""
    process_.* | uptime_seconds | build_info | .*_bytes | .*_bytes_max | .*_ratio | .*_seconds(_bucket|_sum)?
    | keys | keys_max | connections | api_alarm | (limit|rule)_skips_total | cluster_.* | snapshot_overlay_slots
""", re.VERBOSE)
# The fields of a total that follow from its gaps.
GAP_KEYS = ("gaps", "complete", "direction")

Binaries = namedtuple("Binaries", "old new clock_library")
# `apis` is the policy in force for the step.
Observation = namedtuple("Observation", "step apis response")


class IssuedIds:
    """The permits and reservations that a server has issued. Their ids are random, and are compared by their order."""

    def __init__(self):
        self.issued = {"permit": [], "reservation": []}
        self.labels = {}

    def find(self, step):
        issued = self.issued["permit" if step["op"] in ("release", "renew") else "reservation"]
        return issued[-1 - step["age"]] if step["age"] < len(issued) else "ab" * 16

    def replace(self, value, path=""):
        """Records the ids in a response, and replaces them with labels."""
        if isinstance(value, dict):
            return {key: self.replace(entry, f"{path}.{key}") for key, entry in value.items()}
        if isinstance(value, list):
            return [self.replace(entry, path) for entry in value]
        if not (isinstance(value, str) and re.fullmatch("[0-9a-f]{32}", value)):
            return value
        kind = next((kind for kind in self.issued if kind in path.lower()), None)
        if kind and value not in self.labels:
            self.labels[value] = f"{kind} {len(self.issued[kind])}"
            self.issued[kind].append(value)
        return self.labels.get(value, value)


class Case:
    def __init__(self, seed, binaries, directory):
        self.binaries = binaries
        self.directory = directory
        self.refused_policies = []
        rng = random.Random(seed)
        self.apis = {name: self.valid_api(rng, needs_totals=name == API_WITH_TOTALS) for name in APIS}
        self.steps = StepGenerator(rng, self.apis, self.is_valid).generate(STEPS)

    def valid_api(self, rng, needs_totals):
        for _ in range(ATTEMPTS_MAX):
            api = ApiGenerator(rng).generate()
            if ("keep" in features(api) or not needs_totals) and self.is_valid(api):
                return api
        raise NodeError(f"the old binary refused {ATTEMPTS_MAX} generated policies in a row")

    def is_valid(self, api):
        """Asks both binaries. A policy that only the new one refuses is recorded."""
        path = self.directory / "candidate.toml"
        path.write_text(to_toml({"shop": api}))
        if subprocess.run([self.binaries.old, "policy", "check", path], capture_output=True, check=False).returncode:
            return False
        new = subprocess.run([self.binaries.new, "policy", "check", path], capture_output=True, text=True, check=False)
        if new.returncode:
            self.refused_policies.append(path.read_text() + new.stderr)
        return not new.returncode

    @contextmanager
    def node(self, binary, name, apis, is_cluster):
        (self.directory / name / "policy.toml").write_text(to_toml(apis))
        node = Node(binary, self.directory / name, self.binaries.clock_library, is_cluster)
        try:
            yield node
            node.stop()
        finally:
            node.kill()

    def run(self, is_cluster, keeps):
        """Returns the observations of the old and of the new binary, for the steps that `keeps` selects."""
        first = self.directory / "first"
        shutil.rmtree(first, ignore_errors=True)
        first.mkdir()
        ids = IssuedIds()
        with self.node(self.binaries.old, "first", self.apis, is_cluster) as node:
            shared = send(node, self.apis, self.steps[:FIRST_STEPS], ids, keeps)
        apis = shared[-1].apis if shared else self.apis

        runs = []
        for binary, name in (self.binaries.old, "old"), (self.binaries.new, "new"):
            shutil.rmtree(self.directory / name, ignore_errors=True)
            shutil.copytree(first, self.directory / name)
            with self.node(binary, name, apis, is_cluster) as node:
                observations = shared + send(node, apis, self.steps[FIRST_STEPS:], copy.deepcopy(ids), keeps)
                last_apis = observations[-1].apis
                observations.append(Observation({"via": "state", "op": "metrics"}, last_apis, read_metrics(node)))
            # Gaps are recorded in the background, and a graceful shutdown is the one way to wait for them.
            with self.node(binary, name, last_apis, is_cluster) as node:
                observations += [Observation(step, last_apis, response) for step, response in read_bills(node)]
            runs.append(observations)
        return runs


class Frontends:
    """A connection to each frontend of a node."""

    def __init__(self, node, ids):
        self.node = node
        self.ids = ids
        self.connections = {"binary": BinaryFrontend(node, ids)}

    def send(self, step):
        if step["via"] not in self.connections:
            self.connections[step["via"]] = FRONTENDS[step["via"]](self.node, self.ids)
        return self.ids.replace(self.connections[step["via"]].send(step))

    def close(self):
        for connection in self.connections.values():
            connection.close()

    def advance(self, milliseconds):
        """Moves the clock, and replaces the connections, which would time out. Handles and the session stay."""
        binary = self.connections["binary"]
        # Opening a session takes a log entry, which follows any proposal that would look stalled after the move.
        binary.open_session()
        self.close()
        self.node.wait_until_idle()
        self.node.advance(milliseconds)
        self.connections = {"binary": binary}
        binary.open()
        # Reservations and grants expire in the background, or else at a log entry or a query of totals.
        binary.open_session()
        self.node.admin.json("/v1/history/totals", {"api": API_WITH_TOTALS})


def has_quota_shares(api):
    return any(limit.get("answer") == "memory" for limit in api["limit"].values())


def send(node, apis, steps, ids, keeps):
    observations = []
    with closing(Frontends(node, ids)) as frontends:
        if node.is_cluster:
            frontends.advance(FIRST_TICK_MS)
            # The timer waits in real time.
            time.sleep(2 * FIRST_TICK_MS / 1000)
        for step in steps:
            if not keeps(step, apis):
                continue
            node.begin_step()
            try:
                if step["via"] == "clock":
                    frontends.advance(step["ms"])
                    continue
                response = frontends.send(step)
            except (OSError, HTTPException, NodeError) as error:
                raise NodeError(f"{error!r} in the step {step}:\n{node.log()[-2000:]}") from error
            if node.is_cluster and step.get("api") in apis and has_quota_shares(apis[step["api"]]):
                node.wait_for_flush()
            if step["op"] == "policy" and response["status"] == 200:
                apis = step["apis"]
            observations.append(Observation(step, apis, response))
    return observations


def read_metrics(node):
    metrics = {}
    for line in node.admin.request("GET", "/metrics")["body"].splitlines():
        if line and not line.startswith("#"):
            series, value = line.rsplit(" ", 1)
            name, _, labels = series.removeprefix("tollkeeper_").partition("{")
            if not UNREPEATABLE_METRICS.fullmatch(name) and 'protocol="admin"' not in labels:
                metrics.setdefault(name, {})["{" + (labels or "}")] = value
    return metrics


def read_bills(node):
    for api in APIS:
        totals = node.admin.json("/v1/history/totals", {"api": api, "from": "2026-01-01", "limit": 1000})
        # The units come first and alone, so that an intended difference in gaps cannot hide a wrong count.
        counts = [{key: value for key, value in total.items() if key not in GAP_KEYS}
                  for total in totals["body"].get("totals", []) if total["units"]]
        yield {"via": "state", "op": "units", "api": api}, counts
        yield {"via": "state", "op": "totals", "api": api}, totals
        yield {"via": "state", "op": "credits", "api": api}, node.admin.json(f"/v1/credits?api={api}")
