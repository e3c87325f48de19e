"""Sends steps over JSON, forward-auth, the Redis protocol and the admin API."""
import json

from node import HttpClient, NodeError, connect, parse_json
from policies import to_toml

CARRIER_HEADERS = {"@cookie": "Cookie", "@host": "X-Forwarded-Host", "@authorization": "Authorization",
                   "ip": "X-Forwarded-For"}


class JsonFrontend:
    def __init__(self, _node, ids):
        self.http = HttpClient("http")
        self.ids = ids

    def close(self):
        self.http.close()

    def send(self, step):
        body = {"checks": [self.body(item) for item in step["items"]]} if "items" in step else self.body(step)
        if "damage" in step:
            text = json.dumps(body).encode()
            body = [
                text[: step["damage"] // 8 % len(text)], {**body, "cost": -1}, {**body, "cost": {"nothing": 1}},
                {**body, "attributes": {"user": ["ann"]}}, {**body, "class": "read", "path": "/"}, {**body, "extra": 1},
                {**body, "api": 7}, {**body, "attributes": {**body["attributes"], "size": 50, "team": True}},
            ][step["damage"] % 8]
        return self.http.json(f"/v1/{step['op']}", body)

    def body(self, step):
        op = step["op"]
        if op in ("release", "renew"):
            return {"permit": self.ids.find(step), **({"lease_ms": step["lease_ms"]} if op == "renew" else {})}
        if "age" in step:
            fields = {"prolong": {"cost": step["costs"], "lease_ms": step["lease_ms"]}, "settle": {"cost": step["costs"]}}
            return {"reservation": self.ids.find(step), **fields.get(op, {})}

        target = ["class"] if "class" in step else ["method", "path"]
        body = {key: step[key] for key in ("api", *target, "attributes", "limit", "only", "lease_ms") if key in step}
        optional = {"request_id": "id" in step and f"key-{step['id']}", "can_wait": step.get("can_wait"),
                    "at_least": step.get("at_least"), "by": step.get("units"), "cost": op != "adjust" and step["costs"]}
        return body | {key: value for key, value in optional.items() if value}


class ForwardAuthFrontend:
    def __init__(self, _node, _ids):
        self.http = HttpClient("http")

    def close(self):
        self.http.close()

    def send(self, step):
        attributes = dict(step["attributes"])
        uri = step["path"] + (f"?{attributes.pop('@query')}" if "@query" in attributes else "")
        path = {"check": f"/v1/authorize/{step['api']}{step['endpoint']}", "report": f"/v1/report/{step['api']}",
                "usage": f"/v1/rate-limit/{step['api']}"}[step["op"]]
        if step["op"] == "report" and attributes.get("status", "").isdigit():
            path += f"/{attributes.pop('status')}"

        headers = [("X-Forwarded-Method", step["method"]), ("X-Forwarded-Uri", uri)]
        headers += [(CARRIER_HEADERS.get(name, f"X-Toll-{name.replace('_', '-')}"), value)
                    for name, value in attributes.items()]
        headers += [("X-User", attributes["user"])] if "user" in attributes else []
        headers += [("X-Toll-Cost" + f"-{meter}" * (meter != "requests"), str(amount))
                    for meter, amount in step["costs"].items()]
        if "damage" in step:
            headers = [
                headers[1:], headers[:1] + headers[2:], headers + headers[-1:], [*headers, ("X-Original-Uri", "/other")],
                [*headers, ("X-Toll-Cost", "many")],
            ][step["damage"] % 5]
        response = self.http.request("GET", path, headers)
        # The body of a denial is the policy's template, and must stay the same byte for byte.
        return response if step["op"] == "check" else parse_json(response)


class RedisFrontend:
    """Alternates between a connection with RESP2 and one with RESP3."""

    def __init__(self, _node, ids):
        self.ids = ids
        self.sockets = [connect("resp") for _ in range(2)]
        self.files = [connection.makefile("rwb") for connection in self.sockets]
        self.exchange([["HELLO", 3]])

    def close(self):
        for connection in self.files + self.sockets:
            connection.close()

    def send(self, step):
        self.files.reverse()
        return self.exchange([self.words(item) for item in step.get("items", [step])])

    def words(self, step):
        op = step["op"]
        if op == "raw":
            return step["words"]
        options = {f"@cost.{meter}": amount for meter, amount in step["costs"].items()}
        if "age" in step:
            rest = {"renew": [step["lease_ms"]], "settle": pairs(options),
                    "prolong": pairs({**options, "@lease": step["lease_ms"]})}
            return [f"TOLL.{op.upper()}", self.ids.find(step), *rest.get(op, [])]

        options |= {f"@at_least.{meter}": amount for meter, amount in step.get("at_least", {}).items()}
        optional = {"@request_id": "id" in step and f"key-{step['id']}", "@can_wait": int(step.get("can_wait", 0)),
                    "@lease": step.get("lease_ms")}
        options |= {key: value for key, value in optional.items() if value}
        words = [f"TOLL.{op.upper()}", step["api"], step["method"], step["path"], *pairs(step["attributes"] | options)]
        if "damage" in step:
            damaged = [words[:-1], words[:2], [*words, "@cost", "-1"], [*words, "@nothing", 1], words + words[-2:]]
            return damaged[step["damage"] % len(damaged)]
        return words

    def exchange(self, commands):
        for words in commands:
            texts = [str(word).encode() for word in words]
            self.files[0].write(b"*%d\r\n" % len(texts) + b"".join(b"$%d\r\n%s\r\n" % (len(text), text) for text in texts))
        self.files[0].flush()
        return [self.read() for _ in commands]

    def read(self):
        line = self.files[0].readline()[:-2].decode(errors="backslashreplace")
        if not line:
            raise NodeError("the server closed the Redis connection")
        kind, rest = line[0], line[1:]
        if kind == "-":
            code, _, message = rest.partition(" ")
            return {"code": code, "message": message}
        if kind == "$" and rest != "-1":
            return self.files[0].read(int(rest) + 2)[:-2].decode(errors="backslashreplace")
        if kind not in "*%" or rest == "-1":
            return line
        items = [self.read() for _ in range(int(rest) * (2 if kind == "%" else 1))]
        # RESP2 sends a map as an array of names and values.
        is_map = kind == "%" or items[:1] in (["decision"], ["id"])
        return {"type": kind, **dict(zip(items[::2], items[1::2]))} if is_map else items


def pairs(values):
    return [word for pair in values.items() for word in pair]


class AdminFrontend:
    def __init__(self, node, _ids):
        self.node = node

    def close(self):
        self.node.admin.close()

    def send(self, step):
        if step["op"] != "policy":
            return self.node.admin.json(f"/v1/{step['op']}", step["body"])
        files = [{"name": "policy.toml", "text": to_toml(step["apis"])}]
        return self.node.admin.json("/v1/policy", {"origin": "policy.toml", "files": files})
