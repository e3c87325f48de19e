"""Generates the steps of a case: requests at every frontend, operators' changes and moves of the clock.

A step is a dictionary. `via` names the module or frontend that sends the step, and `op` names the operation. Ids that the
server issues cannot be generated, so a step names a permit or a reservation by its age: 0 is the latest.
"""
import base64
import copy
import json

from policies import CLASSES, ApiGenerator

# The common values of each attribute, and then the rare and invalid ones.
VALUES = {
    "user": (["ann", "ann", "bob", "Ann"], ["", 'a"<b>&\\', "zoë", "x" * 1100]),
    "account": (["acme", "acme", "bolt"], ["", "=1+1"]),
    "team": (["red", "blue"], [""]),
    "api_key": (["k1", "k2", "k3"], ["unknown"]),
    "tier": (["free", "pro"], ["gold", ""]),
    "model": (["mini-1", "mini-2", "max"], ["other", ""]),
    "size": (["1", "10", "50", "500"], ["all", "+5", "abc", ""]),
    "ip": (["10.1.2.3", "192.0.2.1", "192.0.2.9", "2001:db8::1"], ["2001:db8::2", "[::FFFF:192.0.2.1]:443", "unknown"]),
    "seats": (["1", "2", "9"], ["0", "x"]),
    "zone": (["Europe/Berlin", "UTC"], ["Mars/Base"]),
    "day": (["1", "15", "31"], ["32"]),
}
STATUSES = ["200", "200", "200", "201", "401", "404", "500", "timeout", "$status", ""]
ROUTES = [
    ("GET", "/items"), ("GET", "/items/7"), ("GET", "/items/8"), ("POST", "/items"), ("PUT", "/items/7"),
    ("POST", "/login"), ("GET", "/files/a/b.txt"), ("GET", "/v2/search"),
]
RARE_ROUTES = [
    ("HEAD", "/items/7"), ("HEAD", "/items"), ("DELETE", "/items/12345"), ("GET", "/"), ("GET", "/ITEMS/7/"),
    ("GET", "/x/../%69tems;a=1//7?b=2"), ("GET", "/files"), ("GET", "/files/a%2Fb"), ("PATCH", "/other"),
    ("GET", "/items/7/more"), ("get", "items"),
]
MILLISECONDS = [1, 7, 130, 999, 1000, 2500, 11_000, 60_000, 61_234, 330_000, 3_600_000]
DAY = 86_400_000
# The frontends that offer each operation.
FRONTENDS = {
    "check": ["binary", "binary", "json", "forward-auth", "redis", "envoy"],
    "report": ["binary", "json", "forward-auth", "redis", "envoy"],
    "peek": ["binary", "json", "redis"], "reserve": ["binary", "json", "redis"],
    "adjust": ["binary", "json", "envoy"], "set": ["binary"], "usage": ["binary", "forward-auth"],
    "release": ["binary", "json", "redis", "envoy"], "renew": ["binary", "json", "redis"],
    "prolong": ["binary", "json", "redis"], "settle": ["binary", "json", "redis"], "cancel": ["binary", "json", "redis"],
}


class StepGenerator:
    def __init__(self, rng, apis, is_valid):
        """`is_valid` tells whether the released binary accepts an API."""
        self.rng = rng
        self.apis = dict(apis)
        self.is_valid = is_valid
        self.steps = []
        self.limits_with_expiries = set()

    def chance(self, probability):
        return self.rng.random() < probability

    def pick(self, *options):
        return self.rng.choice(options)

    def generate(self, count):
        for name in self.apis:
            self.steps += self.identities(name) + self.grants(name) + self.grants(name)
        weights = {
            self.check: 40, self.report: 16, self.other_request: 8, self.reservation: 6, self.follow_up: 8,
            self.pipeline: 5, self.retry: 4, self.inline: 2, self.malformed: 3, self.advance: 5, self.override: 2.5,
            self.identities: 0.4, self.grants: 1, self.inspection: 2, self.policy_change: 0.4,
        }
        while len(self.steps) < count:
            [generate] = self.rng.choices(list(weights), list(weights.values()))
            self.steps += generate(self.pick(*self.apis))
        return self.steps

    def attributes(self, name):
        api = self.apis[name]
        absent = {"tier": 0.4, "account": 0.6 if "subject" in api else 0.1}
        text = json.dumps({key: value for key, value in api.items() if key != "log_attrs"})
        attributes = {
            attribute: self.rng.choice(rare if self.chance(0.04) else common)
            for attribute, (common, rare) in VALUES.items()
            if attribute in text and not self.chance(absent.get(attribute, 0.05))
        }
        for attribute, source in api.get("attribute", {}).items():
            if attribute in attributes and self.chance(0.8):
                self.move_to_source(attributes, attribute, source)
        return attributes

    def move_to_source(self, attributes, attribute, source):
        """Sends a value as the part of an HTTP request that the policy declares, sometimes twice."""
        [kind, *_] = source
        value = attributes[attribute]
        copies = 2 if self.chance(0.05) else 1
        claims = base64.urlsafe_b64encode(json.dumps({"sub": value}).encode()).decode().rstrip("=")
        carriers = {
            "query": ("@query", "&".join([f"{attribute}={value}"] * copies)),
            "cookie": ("@cookie", "; ".join(["other=1", *[f"{attribute}={value}"] * copies])),
            "host": ("@host", f"{value}.Example.com:8080"),
            "bearer": ("@authorization", f"Bearer {value}"),
            "claim": ("@authorization", f"Bearer e30.{claims}.c2ln"),
        }
        if kind in carriers and value.isalnum():
            del attributes[attribute]
            carrier, text = carriers[kind]
            attributes[carrier] = f"{attributes[carrier]}&{text}" if carrier in attributes else text

    def costs(self, name):
        meters = ["tokens"] * ("tokens" in json.dumps(self.apis[name])) + ["requests"] * self.chance(0.15)
        amounts = [0, 1, 1, 2, 2, 3, 5, 12, 150, *[2**53, 2**53 + 1] * self.chance(0.05)]
        return {meter: self.pick(*amounts) for meter in meters if self.chance(0.9)}

    def request(self, op, name, via=None):
        step = {"via": via or self.pick(*FRONTENDS[op]), "op": op, "api": "nowhere" if self.chance(0.004) else name}
        step["method"], step["path"] = self.rng.choice(RARE_ROUTES if self.chance(0.15) else ROUTES)
        step.update(attributes=self.attributes(name), costs=self.costs(name))
        if op == "report" and self.chance(0.92) or self.chance(0.05):
            step["attributes"]["status"] = self.pick(*STATUSES)
        if step["via"] in ("binary", "json") and self.chance(0.15):
            step["class"] = self.pick(*CLASSES, *["nothing"] * self.chance(0.1))
        if op in ("check", "report", "reserve", "adjust", "set") and self.chance(0.3):
            step["id"] = self.rng.getrandbits(32)
        if op in ("check", "peek"):
            step["can_wait"] = self.chance(0.5)
        if step["via"] == "binary":
            step["options"] = [option for option in ("numbers", "rendered", "deadline", "long_values") if self.chance(0.7)]
            step["options"] += ["late"] * self.chance(0.02)
            if self.chance(0.2):
                step["options"] = []
        if step["via"] == "forward-auth":
            step["endpoint"] = self.pick("", "", "", "/nginx", "?grpc", "?if_ready")
        if step["via"] == "envoy":
            self.add_envoy_options(step, name)
        return step

    def add_envoy_options(self, step, name):
        if self.chance(0.1):
            step["limit"] = self.pick(*self.apis[name]["limit"])
        if self.chance(0.2):
            step["second_descriptor"] = self.attributes(name)
        if self.chance(0.05):
            step["quota"] = [self.pick(1, 4), self.pick(1, 2, 3)]
        if self.chance(0.04):
            del step[self.pick("method", "path")]

    def check(self, name):
        return [self.request("check", name)] * self.pick(1, 1, 1, 2, 4)

    def report(self, name):
        return [self.request("report", name)]

    def other_request(self, name):
        step = self.request(self.pick("peek", "peek", "adjust", "adjust", "adjust", "set", "usage"), name)
        if step["op"] in ("adjust", "set"):
            step["units"] = self.pick(0, 1, 3, 40) if step["op"] == "set" else self.pick(-5, -2, -1, 1, 2, 30)
            if self.chance(0.6):
                step.update(limit=self.pick(*self.apis[name]["limit"]), only=self.chance(0.2))
        return [step]

    def reservation(self, name):
        step = self.request("reserve", name)
        step["lease_ms"] = self.pick(1000, 60_000, 3_600_000)
        step["at_least"] = {meter: amount // 2 for meter, amount in step["costs"].items() if self.chance(0.3)}
        return [step, *(self.follow_up(name, ["prolong", "settle", "settle", "cancel"]) if self.chance(0.5) else [])]

    def follow_up(self, name, ops=("release", "release", "renew", "prolong", "settle", "cancel")):
        op = self.pick(*ops)
        return [{"via": self.pick(*FRONTENDS[op]), "op": op, "api": name, "age": self.pick(0, 0, 0, 1, 3),
                 "costs": self.costs(name), "lease_ms": self.pick(2000, 90_000)}]

    def pipeline(self, name):
        """Several requests in one write, or in one batch."""
        via, op = self.pick(("binary", "pipeline"), ("binary", "batch"), ("redis", "pipeline"), ("json", "batch"))
        ops = ["check"] if via == "json" else ["check", "check", "check", "report"]
        items = []
        for _ in range(self.pick(2, 3, 6)):
            items += [self.request(self.pick(*ops), name, via)] * self.pick(1, 1, 3)
        return [{"via": via, "op": op, "api": name, "items": items}]

    def retry(self, _name):
        """Repeats a request with its idempotency key, or uses the key for another request."""
        earlier = [step for step in self.steps[-40:] if "id" in step and "attributes" in step]
        if not earlier:
            return []
        step = self.pick(*earlier)
        return [{**step, "costs": {"requests": 4}} if self.chance(0.15) else step]

    def inline(self, _name):
        if self.chance(0.3):
            words = ["CL.THROTTLE", self.pick("x", "y"), self.pick(0, 3), self.pick(0, 5), 60, self.pick(-1, 0, 1, 2)]
            return [{"via": "redis", "op": "raw", "words": words}] * 2
        limits = [
            {"kind": self.pick(1, 1, 2, 3, 4, 5, 6, 7), "key": self.pick("x", "y"), "units": self.pick(0, 2, 2, 2, 5, 5),
             "cost": self.pick(0, 1, 1, 3)}
            for _ in range(self.pick(1, 1, 2))
        ]
        return [{"via": "binary", "op": "inline", "limits": limits, "is_peek": self.chance(0.2)}] * 2

    def malformed(self, name):
        """A request that a frontend damages before sending. `damage` selects how."""
        via = self.pick("binary", "binary", "json", "forward-auth", "redis", "envoy")
        step = self.request(self.pick("check", "check", "report"), name, via)
        return [{**step, "damage": self.rng.getrandbits(16)}]

    def advance(self, _name):
        far = self.pick(DAY // 2, DAY, 8 * DAY, 31 * DAY)
        return [{"via": "clock", "op": "advance", "ms": far if self.chance(0.1) else self.pick(*MILLISECONDS)}]

    def admin(self, op, name, **body):
        return {"via": "admin", "op": op, "api": name, "body": {"api": name, **body}}

    def key(self, limit):
        attributes = [part.split("/")[0] for part in limit.get("per", [])]
        return {name: self.pick(*VALUES[name][0]) for name in attributes if name in VALUES}

    def override(self, name):
        limit_name, limit = self.pick(*self.apis[name]["limit"].items())
        target = {"limit": limit_name if self.chance(0.9) else "*", "key": self.chance(0.75) and self.key(limit) or "*"}
        # An expired override is deleted in the background, so its removal may or may not find it.
        if self.chance(0.25) and (name, target["limit"]) not in self.limits_with_expiries:
            return [self.admin("overrides/remove", name, **target)]
        if self.chance(0.08):
            self.limits_with_expiries.add((name, "*"))
            return [self.admin("overrides", name, limit="*", key="*", quota="allow", **{"for": "10s"}, reason="test")]
        kind = next((kind for kind in ("bucket", "sliding", "fixed", "calendar") if kind in limit), "level")
        quota = str(ApiGenerator(self.rng).quota(kind))
        effect = self.pick({"quota": quota}, {"quota": quota}, {"quota": "block"}, {"quota": "unlimited"},
                           {"mode": "off"}, {"mode": "shadow"}, {"mode": "enforce"})
        duration = self.pick({}, {"for": "90s"}, {"for": "1h"}, {"for": "10s", "on_top": True})
        if duration:
            self.limits_with_expiries.add((name, target["limit"]))
        return [self.admin("overrides", name, **target, **effect, **duration, reason="test")]

    def identities(self, name):
        api = self.apis[name]
        return [
            self.admin("identities", name, attribute="api_key", value=key, account=self.pick("acme", "bolt"),
                       **({"tier": self.pick(*api["tiers"])} if "tiers" in api else {}))
            for key in ("k1", "k2", "k3") if "subject" in api
        ]

    def grants(self, name):
        steps = []
        for limit_name, limit in self.apis[name]["limit"].items():
            if "prepaid" in limit:
                grant = {"limit": limit_name, "id": f"order-{self.rng.randrange(12)}"}
                expiry = self.pick({}, {}, {"expires": "2027-03-01"})
                steps.append(self.pick(
                    *[self.admin("credits/grant", name, **grant, key=self.key(limit), amount=self.pick(3, 25), **expiry)] * 4,
                    self.admin("credits/revoke", name, **grant, **self.pick({}, {"refunded": 2}))))
        return steps

    def inspection(self, name):
        request = self.request("check", name, "json")
        target = {key: request[key] for key in ("method", "path", "attributes")}
        limit_name, limit = self.pick(*self.apis[name]["limit"].items())
        return [self.pick(self.admin("explain", name, **target), self.admin("usage", name, attributes=self.key(limit)),
                          self.admin("reset", name, attributes=self.key(limit), limit=limit_name, reason="test"))]

    def policy_change(self, name):
        """Adds a limit, or gives one another quota or `keep`. Prepared handles may become stale."""
        generator = ApiGenerator(self.rng)
        generator.api = api = copy.deepcopy(self.apis[name])
        limit = self.pick(*api["limit"].values())
        kinds = [kind for kind in ("bucket", "sliding", "fixed", "concurrent", "level") if kind in limit]
        if "keep" in limit and self.chance(0.7):
            limit["keep"] = self.pick("1day", "35day", "400day")
        elif kinds and self.chance(0.5):
            limit[kinds[0]] = generator.quotas(kinds[0])
        else:
            generator.add_limit(f"added{len(self.steps)}")
        if not self.is_valid(api):
            return []
        self.apis[name] = api
        return [{"via": "admin", "op": "policy", "apis": dict(self.apis)}]
