"""The tests of the example policies, through the middleware.

The server's clock stands still, and is set to the time of each step, so times are compared too. A twin
of the server gets the same requests over HTTP. Each response must equal the twin's answer, and the
step's expected values, which are those that `policy test` compares.
"""

import re
import tomllib
from collections import Counter
from datetime import datetime

from caller import FOREVER, Caller, equal, until
from proxy import Proxy, lift_deadlines
from stage import ROOT, FrozenServer, scenario

PAGES = ["media", "chat", "generate", "vault", "studio"]
NANOS = {"ns": 1, "ms": 10**6, "s": 10**9, "min": 60 * 10**9, "hour": 3600 * 10**9, "day": 86400 * 10**9}
AMOUNTS = {"kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12, "s": 1, "min": 60}
KEYS = {"at", "send", "cost", "times", "permit", "release", "adjust", "by", "expect", "status", "headers", "body"}
BATCH_MAX = 64
# These come from the framework or the application. Any other header must be the policy's.
NOT_THE_POLICYS = {"date", "server", "connection", "keep-alive", "content-length", "transfer-encoding", "x-powered-by"}
OF_THE_APPLICATION = {"x-app", "content-type", "etag", "vary", "x-content-type-options"}


def number(value, units):
    if isinstance(value, int):
        return value
    digits, unit = re.fullmatch(r"(-?\d+)(\w+)", value).groups()
    return int(digits) * units[unit]


def compare_with_twin(response, answer, head_only):
    allowed = answer["decision"] != "deny"
    response.has(answer["status"], answer["headers"] | {"X-App": "1" if allowed else None})
    own = OF_THE_APPLICATION if allowed or answer["error"] else {"content-type"}
    extra = set(response.headers) - {name.lower() for name in answer["headers"]} - NOT_THE_POLICYS - own
    equal(extra, set(), response)
    if answer["error"]:
        response.refused(400)
    elif not allowed:
        equal(response.content_type, answer["content_type"], response)
        equal(response.body, b"" if head_only else (answer["body"] or "").encode(), response)
    elif not head_only:
        equal(response.body, b"ok", response)


def compare_with_step(response, step):
    headers = {name: value or None for name, value in step.get("headers", {}).items()}
    response.has(step.get("status", response.status), headers)
    if "body" in step and not response.from_app:
        equal(response.body, (step["body"] or "").encode(), response)


class Replay:
    def __init__(self, stage, page):
        policy = (ROOT / f"examples/policies/{page}.toml").read_text(encoding="utf-8")
        self.api, self.full, self.tests = page, stage.full, tomllib.loads(policy)["test"]
        self.server, self.twin = self.servers = FrozenServer(stage, policy), FrozenServer(stage, policy)
        self.twin.name = "the twin"
        # The server takes a jump of its clock for a pause, in which the deadline of a check has passed.
        proxy = Proxy(self.server)
        proxy.on_request = lift_deadlines
        self.app, self.counts = stage.app(proxy, api=page), Counter()
        self.caller, self.streams, self.permits = None, [], {}

    def test(self, test):
        start = int(datetime.fromisoformat(test["start"]).timestamp()) * 10**9
        for server in self.servers:
            server.set_clock(start)
            server.start()
            for identity in test.get("identities", []):
                (attribute,) = identity.keys() - {"account", "tier"}
                whose = {"account": identity["account"], "tier": identity["tier"]}
                entry = {"api": self.api, "attribute": attribute, "value": identity[attribute]}
                server.fetch(server.admin, "/v1/identities", entry | whose)
        with Caller(self.app.port) as self.caller:
            for index, step in enumerate(test["steps"], 1):
                try:
                    equal(step.keys() - KEYS, set(), "keys that the replay does not know")
                    for server in self.servers if "at" in step else ():
                        server.set_clock(start + number(step["at"], NANOS))
                    self.step(step)
                except Exception as error:
                    error.add_note(f"in step {index} of {test['name']!r}: {step}")
                    raise
        while self.streams:
            self.streams.pop().leave()
        for server in self.servers:
            server.kill()

    def step(self, step):
        if "release" in step:
            caller, permit, request = self.permits.pop(step["release"])
            self.twin.post("/v1/release", {"permit": permit})
            caller.leave()
            freed = self.twin.post("/v1/peek", request)["limits"]
            until("the permit is released", lambda: self.server.post("/v1/peek", request)["limits"] == freed)
            self.counts["steps"] += 1
            return
        method, path, *pairs = step["send"].split()
        request = {"api": self.api, "method": method, "path": path, "attributes": dict(each.split("=", 1) for each in pairs)}
        if "adjust" in step:
            for server in self.servers:
                server.post("/v1/adjust", request | {"limit": step["adjust"], "by": number(step["by"], AMOUNTS)})
            self.counts["adjustments"] += 1
            return
        if "cost" in step:
            costs = step["cost"] if isinstance(step["cost"], dict) else {"requests": step["cost"]}
            request["cost"] = {meter: number(amount, AMOUNTS) for meter, amount in costs.items()}
        answers = self.directly(self.twin, request, step.get("times", 1))
        # Applications serve only so many streams at a time, so bursts with permits are always shortened.
        if len(answers) > 3 and (not self.full or answers[0]["permit"]):
            self.send(step, request, answers[0])
            self.counts["left out"] += len(self.directly(self.server, request, len(answers) - 2))
            answers = answers[-1:]
        compare_with_step([self.send(step, request, answer) for answer in answers][-1], step)
        self.counts["steps"] += 1

    def directly(self, server, request, times):
        sizes = [min(BATCH_MAX, times - done) for done in range(0, times, BATCH_MAX)]
        return [answer for size in sizes for answer in server.post("/v1/batch", {"checks": [request] * size})["reports"]]

    def send(self, step, request, answer):
        line, attributes, costs = f"{request['method']} {request['path']}", request["attributes"], request.get("cost")
        if answer["permit"]:
            # A test holds a permit until it releases it. So this response does not end until then.
            self.streams.append(self.app.begin(line, attributes, costs=costs, stream_ms=FOREVER))
            self.permits[step.get("permit")] = self.streams[-1], answer["permit"], request
            response = self.streams[-1].head()
        else:
            response = self.caller.ask(line, attributes, costs=costs)
        compare_with_twin(response, answer, head_only=answer["permit"] or request["method"] == "HEAD")
        if "expect" in step:
            equal(response.from_app, not step["expect"].startswith("deny"), response)
        self.counts["requests"] += 1
        return response


def register(page):
    def replay(stage):
        run = Replay(stage, page)
        for test in run.tests:
            run.test(test)
        counts = run.counts
        return (
            f"compared {counts['steps']} steps and {counts['requests']} requests; sent past the application: "
            f"{counts['adjustments']} adjustments, {counts['left out']} requests from the middle of bursts"
        )

    replay.__name__ = page
    scenario()(replay)


for name in PAGES:
    register(name)
