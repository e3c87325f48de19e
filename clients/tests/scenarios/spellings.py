"""Generated spellings. What the framework takes for one route, session or key must have one counter."""

import json
import random
import socket

from caller import PATIENCE, equal
from stage import scenario

POLICY = """schema = 1
[api.shop.attribute]
session = { cookie = "sid" }
key     = { bearer = true }
[api.shop.limit]
route   = { on = "POST /show/:name/all", bucket = "1/week burst 100000" }
session = { per = ["session"], bucket = "1/week burst 100000", missing = "skip" }
key     = { per = ["key"], bucket = "1/week burst 100000", missing = "skip" }
"""
SPACES = [b" ", b"  ", b"\t", b"\x0b", b"\x0c", b"\x1c", b"\x1f", b"\x85", b"\xa0"]
SPACES += [space.encode() for space in "\x85\xa0\u1680\u2003\u2028\u202f\u3000\ufeff"]
SPELLINGS = 300


def spelled(chance, text, marks):
    """The text with up to three changes: a mark is put in, or a letter is escaped or changes its case."""
    edges = {0, len(text)} | {at + side for at, byte in enumerate(text) if byte in b"/= " for side in (0, 1)}
    for at in sorted(chance.sample(sorted(edges), chance.choice((1, 1, 2, 3))), reverse=True):
        letter = text[at : at + 1]
        changes = [chance.choice(marks) + letter] * 4 + [letter.swapcase(), b"%%%02X" % ord(letter or b" ")]
        text = text[:at] + chance.choice(changes) + text[at + 1 :]
    return text


def shown(app, target, fields):
    """What the route has seen, or None if the request has not reached it."""
    head = [b"POST %s HTTP/1.1" % target, b"Host: shop", b"Connection: close", b"Content-Length: 0", *fields]
    with socket.create_connection(("127.0.0.1", app.port), PATIENCE) as connection:
        connection.sendall(b"\r\n".join(head) + b"\r\n\r\n")
        response = connection.makefile("rb").read()
    has_reached = response[9:12] == b"200" and b'"session"' in response
    return json.loads(response[response.index(b"{") : response.rindex(b"}") + 1]) if has_reached else None


def each_counts(stage, limit, value, requests, prefix=None):
    """Each request that reaches the route, with this value if there is one, must be charged to its counter."""
    # FastAPI tells its own middleware the `root_path`, so there every path has it.
    root = prefix if prefix and stage.framework == "fastapi" else ""
    server = stage.server(POLICY.replace("POST /", f"POST {root}/"))
    app, reached = stage.app(server, prefix=prefix), 0

    def used():
        limits = server.peek(f"POST {root}/show/1/all", {limit: value} if value else {})["limits"]
        return next(each["limit"] - each["remaining"] for each in limits if each["name"] == limit)

    chance, before = random.Random(1), 0
    for target, fields in (requests(chance) for _ in range(SPELLINGS)):
        seen, after = shown(app, target, fields), used()
        if seen and seen.get(limit) == value:
            equal(after - before, 1, f"{target} {fields}")
            reached += 1
        before = after
    assert reached >= 10, f"only {reached} requests reached the route"
    return f"{reached} of {SPELLINGS} were taken for the same"


def paths(chance):
    marks = [b"/", b"/.", b"./", b"/..", b"/x/..", b";", b";x", b"%2F", b"%2e", b"%00", b"%0A", b"%20", b"\\", b"?", b"#", b"."]
    return spelled(chance, b"/show/1/all", marks), []


@scenario()
def of_a_path(stage):
    return each_counts(stage, "route", None, paths)


@scenario(languages=("python",))
def of_a_prefix(stage):
    """Gunicorn trusts this caller, and so takes `SCRIPT_NAME` from it."""

    def prefixes(chance):
        prefix = chance.choice([b"", b"/api", b"/other", b"/show", b"/a/b"])
        header = [b"SCRIPT_NAME: " + chance.choice([prefix, prefix + b"/", prefix[:2]])] if chance.random() < 0.6 else []
        return prefix + (paths(chance)[0] if chance.random() < 0.3 else b"/show/1/all"), header

    return [each_counts(stage, "route", None, prefixes, prefix=prefix) for prefix in (None, "/api")]


@scenario()
def of_a_cookie(stage):
    marks = [*SPACES, b'"', b";", b",", b"a=1;", b"a=1,", b"; sid=x", b"sid=x; ", b"=", b"\\", b'a="; ']

    def cookies(chance):
        text = chance.choice([b"sid=s1", b"sid=s1", b'sid="s1"', b'sid="\\1631"'])
        fields = [b"Cookie: " + spelled(chance, text, marks)] + [b"Cookie: sid=x"] * (chance.random() < 0.1)
        return b"/show/1/all", chance.sample(fields, len(fields))

    return each_counts(stage, "session", "s1", cookies)


@scenario()
def of_a_key(stage):
    marks = [*SPACES, b" ", b" ", b'"', b",", b" x", b", Bearer x", b"Bearer ", b"="]

    def keys(chance):
        fields = [b"Authorization: " + spelled(chance, b"Bearer k1", marks)]
        fields += [b"Authorization: Bearer x"] * (chance.random() < 0.1)
        return b"/show/1/all", chance.sample(fields, len(fields))

    return each_counts(stage, "key", "k1", keys)
