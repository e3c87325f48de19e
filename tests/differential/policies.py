"""Generates the APIs of a policy, as the dictionaries that their TOML would parse to.

Quotas are small and attributes have few values, so that a few hundred requests exhaust counters, share them and reach
the fallbacks. Not every generated API is valid. The caller asks the released binary, and generates another.
"""
import json

TIERS = ["free", "pro"]
CLASSES = {
    "read": ["GET /items", "GET /items/:id"],
    "write": ["POST /items", "PUT /items/:id", "DELETE /items/:id"],
    "files": ["/files/*"],
}
ROUTES = ["/login", "GET /items/:id", "POST /items", "/files/*", "GET *", "/v{version}/search", "HEAD /items"]
CONDITIONS = [
    {"model": "mini-*"}, {"model": ["max", "mini-2"]}, {"user": False}, {"user": "*"}, {"size": {"min": 40}},
    {"size": [{"max": 60}, "all"]}, {"ip": "10.0.0.0/8"}, {"ip": "2001:db8::/32"}, {"method": "POST"},
    {"path": "/items/*"}, {"model": {"regex": "(?i)^M.*[0-9]$"}}, {"route": "/files/*", "user": "ann"},
]
KEYS = [
    [], ["user"], ["user"], ["user"], ["account"], ["account"], ["team", "user"], ["ip"], ["ip/64"], ["ip/24/56"],
    ["user", "method"], ["path"], ["user", "route"], ["class"], ["endpoint"], ["model"],
]
SOURCES = {
    "user": [{"query": "user"}, {"header": "X-User"}, {"cookie": "user"}, {"bearer": True}, {"claim": "sub"},
             {"ignore_case": True}, {"header": "X-User", "ignore_case": True}],
    "team": [{"host": True}, {"query": "team"}],
}
PRESETS = ["none", "x-ratelimit", "github", "twitter", "openai", "anthropic", "kong", "polli-03", "ietf-06", "ietf-07",
           "ietf-10", "ietf-12"]
TIME_FORMATS = ["s", "ms", "decimal", "epoch", "epoch_ms", "epoch_decimal", "rfc3339", "http_date", "go"]
KINDS = ["bucket", "sliding", "fixed", "calendar", "concurrent", "level", "cap", "prepaid"]
STATUS_COSTS = [
    {"attr": {"status": {"2*": 1, "*": 0}}}, {"attr": {"status": {"200": 2, "404": 1, "*": 0}}},
    {"attr": {"status": {"5*": 0, "*": 1}}}, {"attr": {"status": {"2*": 1, "timeout": 0, "*": 0}}},
    {"range": {"status": {"200..299": 1, "*": 0}}}, {"range": {"status": {"500..": 0, "*": 2}}},
    {"route": {"/login": 0, "*": {"attr": {"status": {"2*": 1, "*": 0}}}}},
]
REPORT_CONDITIONS = [{"status": "2*"}, {"status": "4*"}, {"status": {"min": 400}}, {"status": ["200", "timeout"]}]


def to_toml(apis):
    lines = ["schema = 1"]
    for name, api in apis.items():
        lines.append(f"[api.{name}]")
        lines += [f"{key} = {inline(value)}" for key, value in api.items() if key != "limit"]
        lines += [f"limit.{key} = {inline(value)}" for key, value in api["limit"].items()]
    return "\n".join(lines) + "\n"


def inline(value):
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{inline_key(key)} = {inline(entry)}" for key, entry in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(inline, value)) + "]"
    return json.dumps(value)


def inline_key(key):
    return key if key.isidentifier() else json.dumps(key)


def features(api):
    """Names what an API uses, so that a run can prove that its policies covered the language."""
    found = {key for key in api if key != "limit"}
    found.add("preset=" + api.get("headers", {}).get("preset", "none"))
    for limit in api["limit"].values():
        found |= set(limit)
        found |= {f"{key}={limit[key]}" for key in ("charge", "mode") if isinstance(limit.get(key), str)}
        for key in (*KINDS, "cost"):
            if isinstance(limit.get(key), dict):
                found.add(f"{'cost' if key == 'cost' else 'quota'}.{next(iter(limit[key]))}")
    return found


FEATURES = {
    *KINDS, *(f"preset={preset}" for preset in PRESETS),
    *(f"{table}.{by}" for table in ("cost", "quota") for by in ("tier", "class", "route", "attr", "range")),
    "charge=always", "charge=reported", "charge=debt", "mode=shadow", "mode=off", "on", "except", "meter", "scale",
    "clear", "otherwise", "split", "unsettled", "status", "warn", "missing", "answer", "delay", "block", "align", "tz",
    "anchor", "retry_after", "keep", "final_after", "deny", "bypass", "tiers", "tier_default", "subject", "attribute",
    "text", "denied", "envoy", "max_keys", "when_unavailable",
}


class ApiGenerator:
    def __init__(self, rng):
        self.rng = rng
        self.api = {"log_attrs": ["account", "user", "team"], "class": CLASSES, "limit": {}}

    def chance(self, probability):
        return self.rng.random() < probability

    def pick(self, *options):
        return self.rng.choice(options)

    def maybe(self, table, key, probability, *options):
        if self.chance(probability):
            table[key] = self.pick(*options)

    def generate(self):
        self.add_subjects()
        self.maybe(self.api, "meter", 0.3, {"price": {"tokens": 0.5, "requests": 1}},
                   {"price": {"tokens": {"attr": {"model": {"mini-*": 0.25, "*": 1.5}}}}})
        for name in "abcd"[: self.rng.randint(1, 4)]:
            billed = [self.add_billed, self.add_billed, self.add_metered, self.add_split_chain]
            self.pick(*[self.add_limit] * 7, self.add_chain, self.add_chain, *billed)(name)
        self.add_rules()
        self.add_responses()
        self.maybe(self.api, "envoy", 0.1, {"descriptors": "first"})
        return self.api

    def add_subjects(self):
        if self.chance(0.6):
            self.api["tiers"] = self.pick(TIERS, {"free": "Free plan", "pro": "Pro <plan>"})
            self.maybe(self.api, "tier_default", 0.7, *TIERS)
        self.maybe(self.api, "subject", 0.35, {"account": ["api_key"]}, {"account": ["api_key", "user"]})
        declared = {name: self.pick(*sources) for name, sources in SOURCES.items() if self.chance(0.2)}
        if declared:
            self.api["attribute"] = declared

    def match(self):
        options = [self.pick(*CLASSES), self.pick(*ROUTES), self.pick(*CONDITIONS), ["/login", self.pick(*CONDITIONS)]]
        return self.pick(*options, *([{"tier": self.pick(*TIERS, False)}] if "tiers" in self.api else []))

    def table(self, value, depth=1):
        """Returns a value table, whose entries come from `value`."""
        def entry():
            return self.table(value, depth - 1) if depth and self.chance(0.15) else value()

        by = self.pick("class", "route", "attr", "range", *(["tier"] * 2 if "tiers" in self.api else []))
        keys = {
            "tier": self.pick(TIERS, ["pro", "*"]), "class": self.pick(["read", "write"], ["files", "*"]),
            "route": self.pick(["GET *", "/login"], ["GET /items/:id", "HEAD /items/:id", "/files/*", "*"]),
            "attr": ["mini-*", "max", "*"], "range": ["1..10", "11..100", "all", "*"],
        }[by]
        entries = {key: entry() for key in keys}
        return {by: {"attr": {"model": entries}, "range": {"size": entries}}.get(by, entries)}

    def quota(self, kind, window=None):
        units = self.pick(1, 2, 3, 5, 8, 20, 100)
        if kind in ("concurrent", "level", "cap"):
            return self.pick(*[units] * 7, "unlimited")
        if kind == "calendar":
            window = window or self.pick("day", "day", "week", "month", "quarter", "year")
            return f"{self.pick(*[units] * 5, 'unlimited')}/{window}"
        rate = f"{units}/{self.pick('s', '10s', 'min', 'min', 'hour', 'day')}"
        if kind == "bucket":
            return self.pick(rate, rate, f"{rate} burst {self.pick(1, 4, 30)}", f"{rate} burst 2", "unlimited")
        return self.pick(rate, rate, f"{units}/min, {units * 3}/hour")

    def quotas(self, kind, window=None):
        zero = 0 if kind in ("concurrent", "level", "cap") else f"0/{window or 'day'}"
        if self.chance(0.3):
            return self.table(lambda: self.pick(*[self.quota(kind, window)] * 7, zero))
        return self.quota(kind, window)

    def cost(self):
        return self.pick(2, self.table(lambda: self.pick(0, 1, 2, 3)), self.table(lambda: self.pick(0, 1, 2, 3)))

    def meter(self):
        return self.pick("tokens", *(["price"] * 2 if "meter" in self.api else []))

    def common_settings(self):
        limit = {}
        self.maybe(limit, "on", 0.3, self.match())
        self.maybe(limit, "except", 0.12, self.match())
        self.maybe(limit, "meter", 0.25, self.meter())
        self.maybe(limit, "cost", 0.25, self.cost())
        self.maybe(limit, "status", 0.15, 402, 403, 503)
        self.maybe(limit, "missing", 0.15, "skip")
        return limit

    def add_charge_mode(self, limit, probability):
        self.maybe(limit, "charge", probability, "always", "reported", "reported", "debt", self.pick(*REPORT_CONDITIONS))
        if limit.get("charge", "always") != "always":
            self.maybe(limit, "cost", 0.5, *STATUS_COSTS)

    def add_limit(self, name):
        kind = self.pick(*["bucket", "sliding", "fixed", "calendar"] * 2, "concurrent", "concurrent", "level", "cap")
        limit = self.api["limit"][name] = {kind: self.quotas(kind), **self.common_settings()}
        self.maybe(limit, "mode", 0.12, "shadow", "shadow", "off")
        self.maybe(limit, "when_unavailable", 0.15, "allow", "deny")
        self.maybe(limit, "scale", 0.08, {"by": "seats", "default": 1, "max": 4})
        if kind == "cap":
            return
        limit["per"] = self.pick(*KEYS, *([["tier"]] if "tiers" in self.api else []))
        if self.chance(0.05):
            limit.update(on="/items/:id", per=[":id"])
        self.maybe(limit, "warn", 0.2, "50%")
        self.maybe(limit, "max_keys", 0.04, 1000)
        if kind in ("concurrent", "level"):
            self.maybe(limit, "retry_after", 0.4, "5s")
        if kind == "concurrent":
            limit["lease"] = self.pick("5s", "2min", "1hour")
            return
        self.add_charge_mode(limit, 0.35)
        self.maybe(limit, "clear", 0.12, {"status": "2*"}, "/login")
        self.maybe(limit, "unsettled", 0.15, "returned")
        self.add_settings_of_kind(limit, kind)

    def add_settings_of_kind(self, limit, kind):
        if kind == "bucket" and self.chance(0.25):
            # A parked response waits in real time.
            limit.update(bucket="200/s burst 2", delay="10ms")
        elif kind == "sliding":
            self.maybe(limit, "block", 0.3, "5min")
        elif kind == "fixed":
            self.maybe(limit, "align", 0.3, "first")
        elif kind == "calendar":
            self.maybe(limit, "tz", 0.3, "America/New_York", "Asia/Kolkata", "attr.zone")
            if self.chance(0.25):
                limit.update(calendar=self.quotas(kind, "month"), anchor=self.pick(15, 31, "attr.day"))
            self.maybe(limit, "keep", 0.3, "400day")
        if "delay" not in limit and self.chance(0.12):
            limit.update(answer="memory", **{kind: self.pick("100000/day", limit[kind])})

    def add_billed(self, name):
        """Adds a limit with totals: a plan, which may be unlimited, or a prepaid balance."""
        limit = self.api["limit"][name] = {"per": self.pick(["account"], ["account"], ["team", "user"]), "keep": "400day"}
        limit.update(self.common_settings())
        limit.update(self.pick({"calendar": self.quotas("calendar", self.pick("day", "month"))}, {"prepaid": True},
                               {"calendar": self.pick("unlimited/month", "unlimited/day")}))
        self.add_charge_mode(limit, 0.7)
        self.maybe(limit, "final_after", 0.3, "1min")
        self.maybe(limit, "unsettled", 0.2, "returned")
        if "prepaid" not in limit:
            self.maybe(limit, "mode", 0.1, "shadow")

    def add_metered(self, name):
        """Adds a limit that never denies, and bills by the status of the response."""
        self.api["limit"][name] = {"per": ["account"], "calendar": "unlimited/month", "keep": "400day",
                                   "charge": self.pick("reported", "reported", "debt"), "cost": self.pick(*STATUS_COSTS)}

    def add_links(self, name, links):
        names = [name, f"{name}_next", f"{name}_last"]
        for link, following in zip(links[:-1], names[1:]):
            link["otherwise"] = following
        self.api["limit"].update(zip(names, links))

    def add_chain(self, name):
        shared = {"meter": self.meter()} if self.chance(0.3) else {}
        links = []
        for _ in range(self.pick(2, 2, 3)):
            kind = self.pick("bucket", "sliding", "fixed", "calendar", "calendar", "level", "prepaid")
            quota = True if kind == "prepaid" else self.quotas(kind)
            link = {kind: quota, "per": self.pick(["user"], ["team"], ["account"]), **shared}
            self.maybe(link, "on", 0.15, self.match())
            self.maybe(link, "cost", 0.15, self.cost())
            if kind in ("calendar", "prepaid"):
                self.maybe(link, "keep", 0.6, "400day")
            links.append(link)
        self.add_links(name, links)

    def add_split_chain(self, name):
        window = self.pick("day", "month")
        shared = {"per": ["account"], "keep": "400day"}
        self.maybe(shared, "meter", 0.5, self.meter())
        self.maybe(shared, "cost", 0.25, self.cost())
        first = {"calendar": self.quotas("calendar", window), "split": True}
        self.maybe(first, "charge", 0.4, "debt", "reported", {"status": "2*"})
        if "charge" in first:
            self.maybe(shared, "cost", 0.3, *STATUS_COSTS)
        prepaid, overage = {"prepaid": True}, {"calendar": self.quota("calendar", window)}
        links = self.pick([first, prepaid], [first, overage], [first, prepaid, overage])
        self.add_links(name, [{**link, **shared} for link in links])

    def add_rules(self):
        if self.chance(0.3):
            rule = {"when": self.pick(*CONDITIONS)}
            self.maybe(rule, "unless", 0.5, self.match())
            self.maybe(rule, "status", 0.5, 401, 451)
            self.maybe(rule, "code", 0.6, "refused")
            self.api["deny"] = [rule]
        self.maybe(self.api, "bypass", 0.2, [{"when": self.pick("/login", *CONDITIONS), "code": "trusted"}])

    def placeholder(self):
        limits = self.api["limit"]
        field = self.pick("limit", "remaining", "remaining", "used", "cost",
                          f"{self.pick('reset', 'full', 'next')}_{self.pick(*TIME_FORMATS)}")
        options = [f"binding.{field}", f"binding.{field}", f"{self.pick(*limits)}.{field}", "binding.name",
                   "binding.window", "retry_after", f"retry_after_{self.pick(*TIME_FORMATS)}", "attr.user", "attr.model"]
        options += ["tier", "tier.name"] if "tiers" in self.api else []
        options += ["payer", f"payer.{field}"] if any("otherwise" in limit for limit in limits.values()) else []
        options += [f"{name}.rate_min" for name, limit in limits.items() if "bucket" in limit]
        options += ["text.why"] if "text" in self.api else []
        return "{" + self.pick(*options) + "}"

    def add_responses(self):
        limits = list(self.api["limit"])
        if self.chance(0.3):
            self.api["text"] = {"why": self.pick(self.placeholder(), {self.pick(*limits): "slow down", "*": "other"})}
        headers = self.api["headers"] = {"preset": self.pick(*PRESETS)}
        if headers["preset"] in ("openai", "anthropic"):
            headers["from"] = {"requests": limits[0], "tokens": limits[-1]}
        elif headers["preset"] != "none":
            self.maybe(headers, "from", 0.25, self.pick(*limits), limits[::-1], {"binding": limits[:2]})
            self.maybe(headers, "reset", 0.15, "reset_ms", "next_s")
        has_warning = any("warn" in limit for limit in self.api["limit"].values())
        for group in ("always", "denied", *["warned"] * has_warning):
            self.maybe(headers, group, 0.5, {f"X-{group}": self.placeholder(), "X-Info": f"a={self.placeholder()}; b"})

        def body():
            return f'{{"error": "{self.placeholder()} \\"{self.placeholder()}\\"", "wait": {{retry_after}}}}'

        self.maybe(self.api, "denied", 0.6, {"body": body()},
                   {"body": {self.pick(*limits): body(), "never": body(), "*": body()}},
                   {"type": "text", "body": f"<p>{{attr.user}} {self.placeholder()}</p>"})
        if self.api.get("denied", {}).get("type") == "text" and self.chance(0.5):
            headers.setdefault("denied", {})["Content-Type"] = "text/html; charset=utf-8"
