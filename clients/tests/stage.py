"""What a scenario runs on: servers, clusters and applications, each a process with a log."""

import contextlib
import hashlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
from caller import PATIENCE, Caller, equal, until
from harness import Port, clean_environment, spawn

ROOT = Path(__file__).resolve().parents[2]
POLICY = Path(__file__).with_name("policy.toml").read_text(encoding="utf-8")
FRAMEWORKS = {
    "node": ["express", "fastify", "hono"],
    "go": ["net-http"],
    "python": ["fastapi", "flask", "django"],
    "rust": ["axum"],
    "java": ["spring-webflux", "spring-mvc", "spring-gateway"],
    "lua": ["nginx", "haproxy"],
}
# BEHAVIOUR.md holds for these. A scenario that also suits Lua says so.
WITH_MIDDLEWARE = ("node", "go", "python", "rust", "java")
WITH_LUA = tuple(FRAMEWORKS)
LANGUAGE = {framework: language for language, own in FRAMEWORKS.items() for framework in own}
WSGI = ("flask", "django")
# These have a thread for each request, and learn that a caller has left only when they write.
THREADED = (*WSGI, "spring-mvc")
# Without its cache of bytecode, which is under $CLIENTS_WORK, a Python application takes seconds to start.
NOT_INHERITED = ("APP_", "PYTHONDONTWRITEBYTECODE")
CAPTURED = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
ADMIN_TOKEN = "the-token-of-the-scenarios"
LOG_LINES_SHOWN = 25
# A JVM needs seconds of CPU time to start, and several start at once.
START_SECONDS_MAX = 120
SCENARIOS = []
USERS = itertools.count(1)


class Skipped(Exception):
    """The scenario cannot run on this machine."""


@dataclass
class Scenario:
    topic: str
    name: str
    function: object
    shared: bool
    client_only: bool
    languages: tuple
    without: tuple


def scenario(shared=False, client_only=False, languages=WITH_MIDDLEWARE, without=()):
    """Registers a function of a stage. What it returns is printed.

    The `shared` scenarios of a topic take turns on one stage. For those that are `client_only`, one
    framework of each language is enough. The scenario does not apply to the frameworks in `without`.
    """

    def register(function):
        topic = function.__module__.rpartition(".")[2]
        SCENARIOS.append(Scenario(topic, f"{topic}.{function.__name__}", function, shared, client_only, languages, without))
        return function

    return register


def script(language):
    return ROOT / ("protocol" if language == "rust" else f"clients/{language}") / "tests/app"


def fingerprint(language):
    """A hash of a language's package and applications."""
    digest = hashlib.sha256(bytes(ROOT))
    for path in sorted(script(language).parents[1].rglob("*")):
        if path.is_file() and path.suffix not in (".md", ".pyc"):
            digest.update(bytes(path) + path.read_bytes())
    return digest.hexdigest()


def new_user():
    """Attributes that have no counter yet."""
    return {"user": f"u{next(USERS)}"}


def kill(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def environment(more):
    return clean_environment(*NOT_INHERITED) | more


class Process:
    def __init__(self, stage, name):
        self.stage, self.name, self.child = stage, name, None
        self.directory = Path(tempfile.mkdtemp(dir=stage.directory))
        stage.processes.append(self)

    def spawn(self, command, variables):
        with open(self.directory / "out", "w") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out}
            self.child = spawn(command, self.directory / "log", env=environment(variables), cwd=self.directory, **streams)

    def printed(self, pattern):
        """Waits for a match in standard output. Returns None if the process ends first."""

        def found():
            return re.search(pattern, (self.directory / "out").read_text(errors="replace"))

        until(f"{self.name} prints {pattern!r} or ends", lambda: found() or self.child.poll() is not None, seconds=START_SECONDS_MAX)
        return found()

    def log(self):
        return (self.directory / "log").read_text(errors="replace") if self.child else ""

    def kill(self):
        """Kills the process, and the workers that it has started."""
        if not self.child or self.child.poll() is not None:
            return
        family = [self.child.pid]
        for pid in family:
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                with contextlib.suppress(OSError):
                    family += map(int, children.read_text().split())
        for pid in family:
            kill(pid)
        self.child.wait()


class Server(Process):
    """A server, and the scenarios' own way to its counters: HTTP, which no client under test uses."""

    def __init__(self, stage, policy=POLICY, flags=()):
        super().__init__(stage, "the server")
        self.address, self.admin, self.http = Port(), Port(), Port()
        self.flags, self.variables = list(flags), {}
        (self.directory / "policy.toml").write_text(policy, encoding="utf-8")
        (self.directory / "token").write_text(ADMIN_TOKEN)

    def launch(self):
        ports = ["--listen", self.address, "--admin", self.admin, "--http", self.http]
        small = ["--workers", 1, "--max-keys", 10000]
        if "--max-connections" not in self.flags:
            small += ["--max-connections", 500]
        files = ["--policy", "policy.toml", "--admin-token-file", "token"]
        self.spawn([self.stage.binary, "serve", *ports, *small, *files, *self.flags], self.variables)

    def start(self):
        self.launch()
        assert self.printed(" ready "), "the server did not start"
        return self

    def command(self, *words):
        return self.stage.command(*words, "--admin", self.admin, "--token-file", self.directory / "token")

    def fetch(self, port, path, body=None):
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": "application/json"}
        with Caller(port.number) as caller:
            response = caller.ask(f"{'POST' if body else 'GET'} {path}", headers=headers, body=body and json.dumps(body))
        assert response.status == 200, response
        return response.body

    def post(self, path, body):
        return json.loads(self.fetch(self.http, path, body))

    def status(self, path="/v1/status"):
        return json.loads(self.fetch(self.admin, path))

    def metric(self, name):
        return float(re.search(rf"^{re.escape(name)} (.*)", self.fetch(self.admin, "/metrics").decode(), re.MULTILINE)[1])

    def peek(self, line, attributes, api="shop"):
        method, path = line.split()
        return self.post("/v1/peek", {"api": api, "method": method, "path": path, "attributes": attributes})

    def counter(self, limit, attributes, api="shop"):
        """The numbers of a limit in policy.toml, where each has a path of its name."""
        return next(each for each in self.peek(f"GET /{limit}", attributes, api)["limits"] if each["name"] == limit)

    def used(self, limit, attributes, api="shop"):
        counter = self.counter(limit, attributes, api)
        return counter["limit"] - counter["remaining"]

    def until_used(self, units, limit, attributes, api="shop"):
        until(f"{attributes} has used {units} of {limit}", lambda: self.used(limit, attributes, api) == units)

    def reload(self, policy):
        before = self.status()["policy"]["version"]
        (self.directory / "next").write_text(policy, encoding="utf-8")
        (self.directory / "next").replace(self.directory / "policy.toml")
        self.child.send_signal(signal.SIGHUP)
        until("the new policy is in force", lambda: self.status()["policy"]["version"] != before)


class FrozenServer(Server):
    """A server whose clocks move only when they are set."""

    def __init__(self, stage, policy=POLICY):
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if not library:
            raise Skipped("libfaketime is not installed")
        super().__init__(stage, policy)
        clock = {"FAKETIME_TIMESTAMP_FILE": str(self.directory / "clock"), "FAKETIME_NO_CACHE": "1"}
        self.variables = {"LD_PRELOAD": str(library), "TZ": "UTC", **clock}
        self.set_clock(1_700_000_000 * 10**9)

    def set_clock(self, nanos):
        self.now = nanos
        seconds, rest = divmod(nanos, 10**9)
        # libfaketime reads the fraction as a float and rounds down, so this adds half a nanosecond.
        (self.directory / "next").write_text(time.strftime(f"%Y-%m-%d %H:%M:%S.{rest:09}5\n", time.gmtime(seconds)))
        (self.directory / "next").replace(self.directory / "clock")

    def kill(self):
        running = self.child and self.child.poll() is None
        super().kill()
        for name in ("faketime_shm_", "sem.faketime_sem_") if running else ():
            Path(f"/dev/shm/{name}{self.child.pid}").unlink(missing_ok=True)


class App(Process):
    """An application. Its timeout is so long that no request lacks a decision because the machine is slow."""

    def __init__(self, stage, targets, **settings):
        super().__init__(stage, f"the application ({stage.framework})")
        # A port that nobody keeps is closed, and the server of another scenario may get it.
        self.targets = targets
        addresses = ",".join(str(getattr(target, "address", target)) for target in targets)
        settings = {"servers": addresses, "api": "shop", "timeout_ms": PATIENCE * 1000} | settings
        if LANGUAGE[stage.framework] == "lua":
            # Gateways cannot choose a free port.
            self.given_port = Port()
            settings["port"] = self.given_port.number
        variables = {f"APP_{name.upper()}": str(value) for name, value in settings.items() if value is not None}
        self.spawn([script(LANGUAGE[stage.framework]), stage.framework], variables)
        listening = self.printed(r"listening (\d+)\s")
        self.port = listening and int(listening[1])

    def ask(self, line, attributes=None, **more):
        """Sends one request on a new connection. See `Caller.send`."""
        with Caller(self.port) as caller:
            return caller.ask(line, attributes, **more)

    def begin(self, line, attributes=None, **more):
        """Sends a request, and returns its caller without waiting."""
        return Caller(self.port).send(line, attributes, **more)

    def call(self, op, path, attributes, **more):
        body = {"op": op, "attributes": {"method": "GET", "path": path} | attributes} | more
        response = self.ask("POST /-/call", headers={"Content-Type": "application/json"}, body=json.dumps(body))
        equal(response.status, 200, response)
        return json.loads(response.body)

    def until_decided(self):
        until("a request gets a decision", lambda: "x-remaining" in self.ask("GET /many", new_user()).headers)

    def warnings(self, pattern=""):
        lines = [line for line in self.log().splitlines() if "tollkeeper" in line.lower()]
        return [line for line in lines if re.search(pattern, line, re.IGNORECASE)]

    def until_warned(self, pattern=""):
        return until(f"the log has a line with 'tollkeeper' and {pattern!r}", lambda: self.warnings(pattern))


class Stage:
    def __init__(self, binary, framework, directory, full):
        self.binary, self.framework, self.full = binary, framework, full
        self.directory = Path(tempfile.mkdtemp(dir=directory))
        self.processes, self.pair = [], None

    def command(self, *words):
        words = [self.binary, *map(str, words)]
        done = subprocess.run(words, cwd=self.directory, env=environment({}), check=False, text=True, capture_output=True)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def server(self, policy=POLICY, flags=()):
        return Server(self, policy, flags).start()

    def cluster(self, relay=None, more_flags=(), policy=POLICY):
        """`relay` makes of a node's peer port the way by which the other nodes reach it."""
        nodes, members = [], []
        for number in (1, 2, 3):
            peer = Port()
            flags = ["--cluster", "shop", "--node-id", number, "--peer-listen", peer, "--data", "data"]
            nodes.append(Server(self, policy, [*flags, "--fsync", "os", "--log-max-bytes", "128MiB", *more_flags]))
            nodes[-1].name, nodes[-1].peer = f"node {number}", peer
            nodes[-1].number = number
            nodes[-1].way_in = relay(peer) if relay else peer
            nodes[-1].launch()
            members += ["--member", f"{number}={nodes[-1].way_in}"]
        until("the cluster is made", lambda: nodes[0].command("cluster", "init", *members), despite=AssertionError)
        assert all(node.printed(" ready ") for node in nodes), "a node did not start"
        return nodes

    def app(self, *servers, **settings):
        app = App(self, servers, **settings)
        assert app.port, "the application ended before it listened"
        return app

    def usual(self):
        """A server with policy.toml and an application for `shop`. Shared scenarios all get the same."""
        if not self.pair:
            server = self.server()
            self.pair = server, self.app(server)
        return self.pair

    def logs(self):
        parts = [[f"--- the log of {each.name}", *each.log().splitlines()[-LOG_LINES_SHOWN:]] for each in self.processes]
        return "\n".join(line[:400] for part in parts for line in part)

    def close(self):
        for process in reversed(self.processes):
            process.kill()
