"""Sends steps over the binary protocol, and decodes every field of the responses (protocol/SPEC.md)."""
import json
import struct

from node import NodeError, connect

OPS = {
    "hello": 0x01, "prepare": 0x04, "check": 0x10, "check_inline": 0x11, "peek": 0x12, "peek_inline": 0x13, "set": 0x14,
    "adjust": 0x16, "batch": 0x18, "report": 0x1A, "usage": 0x1B, "release": 0x20, "renew": 0x21, "settle": 0x22,
    "reserve": 0x25, "prolong": 0x26, "cancel": 0x27, "session": 0x28, "error": 0x7FFF,
}
OP_NAMES = {code | 0x8000: name for name, code in OPS.items()}
NUMBERS, RENDERED, DEADLINE, REQUEST_ID, ONLY, CAN_WAIT, LONG_VALUES = 0x1, 0x2, 0x4, 0x8, 0x400, 0x2000, 0x4000
HAS_PERMIT, HAS_RESERVATION, HAS_SUBJECT = 0x800, 0x1000, 0x4000
HELLO_SUBJECTS = 0x4000
LAYOUT_DETAIL = 4
ALL_LIMITS = 0xFFFF
FROM_LOCAL_FALLBACK = 0xFFFFFFFE
# To the server, a move of the clock is a pause of its process, which counts against a deadline.
DISTANT_DEADLINE = 10**18


def name(text):
    return bytes([len(text)]) + text.encode()


def counted(data):
    return struct.pack("<H", len(data)) + data


class Reader:
    def __init__(self, data):
        self.data = data

    def take(self, count):
        if count > len(self.data):
            raise NodeError("a binary response is shorter than its fields")
        taken, self.data = self.data[:count], self.data[count:]
        return taken

    def number(self, size):
        return int.from_bytes(self.take(size), "little")

    def text(self, length_size):
        return self.take(self.number(length_size)).decode(errors="backslashreplace")

    def numbers(self, **sizes):
        return {field: self.number(size) for field, size in sizes.items()}

    def repeat(self, count_size, read):
        return [read() for _ in range(self.number(count_size))]

    def provenance(self):
        """Positions in the log depend on when the node writes entries of its own."""
        fields = self.numbers(position=4, policy_version=8, log_index=8, cluster_time=8)
        return {"policy_version": fields["policy_version"], "cluster_time": fields["cluster_time"],
                "is_local_fallback": fields["position"] == FROM_LOCAL_FALLBACK}


def read_handle(reader):
    return {
        **reader.numbers(handle=4, when_unavailable=1, counts_reports=1, denied_status=2, layout=8, policy_version=8),
        "api": reader.text(1), "class": reader.text(1),
        "slots": reader.repeat(1, lambda: {**reader.numbers(use=1, bits=1), "name": reader.text(1)}),
        "meters": reader.repeat(1, lambda: reader.text(1)),
        "limits": reader.repeat(2, lambda: {**reader.numbers(kind=1, mode=1, limit=8), "name": reader.text(1),
                                            "window": reader.text(1)}),
        "headers": reader.repeat(1, lambda: reader.text(1)),
        "static_headers": reader.repeat(1, lambda: [reader.text(1), reader.text(2)]),
    }


def read_decision(reader, flags):
    fields = {**reader.numbers(decision=1, retry_kind=1, binding=2), **reader.provenance(), "retry": reader.number(8)}
    if flags & NUMBERS:
        fields["wall_time"] = reader.number(8)
        fields["limits"] = reader.repeat(2, lambda: reader.numbers(
            index=2, verdict=1, retry_kind=1, bits=4, limit=8, remaining=8, retry=8, next_unit=8, full=8))
    if flags & RENDERED:
        fields["status"], presence = reader.number(2), reader.number(8)
        fields["headers"] = {str(bit): reader.text(2) for bit in range(64) if presence >> bit & 1}
        fields["content_type"], length = reader.text(2), reader.number(4)
        fields["body"] = None if length == 0xFFFFFFFF else reader.take(length).decode(errors="backslashreplace")
    if flags & HAS_PERMIT:
        fields.update(permit=reader.take(16).hex(), permit_expires=reader.number(8))
    if flags & HAS_RESERVATION:
        fields["reservation"] = {"id": reader.take(16).hex(), "expires": reader.number(8),
                                 "granted": reader.repeat(1, lambda: reader.number(8))}
    if flags & HAS_SUBJECT:
        fields.update(account=reader.text(2), tier=reader.text(2))
    return fields


def read_error(reader):
    fields = {**reader.numbers(code=2, closes=1, detail_kind=1, offset=4, retry=8), "message": reader.text(2)}
    detail = reader.take(reader.number(4))
    is_layout = detail and fields["detail_kind"] == LAYOUT_DETAIL
    return {**fields, "detail": read_handle(Reader(detail)) if is_layout else detail.hex()}


def read_item(reader):
    length, code, flags = struct.unpack("<IHH", reader.take(8))
    return read_response(code, flags, Reader(reader.take(length - 8)))


def read_response(code, flags, reader):
    """Bytes after the known fields are ignored, as the specification tells clients to."""
    op = OP_NAMES.get(code, code)
    if op in ("check", "peek", "reserve", "check_inline", "peek_inline"):
        fields = read_decision(reader, flags)
    elif op in ("set", "adjust", "report"):
        fields = {"counters": reader.number(4), **reader.provenance()}
    elif op in ("release", "renew"):
        fields = {**reader.numbers(amount=8, reserved=4), **reader.provenance()}
    elif op in ("prolong", "settle", "cancel"):
        fields = {**reader.numbers(state=1, reserved=3), **reader.provenance(), "expires": reader.number(8),
                  "granted": reader.repeat(1, lambda: reader.number(8))}
    else:
        fields = {
            "prepare": lambda: read_handle(reader), "error": lambda: read_error(reader),
            "usage": lambda: {"usage": json.loads(reader.text(4))},
            "batch": lambda: {"items": reader.repeat(4, lambda: read_item(reader))},
            "session": lambda: {"session": reader.number(8)},
        }.get(op, dict)()
    return {"op": op, "flags": flags, **fields}


class BinaryFrontend:
    def __init__(self, _node, ids):
        self.ids = ids
        self.handles = {}
        self.sequences = {}
        self.open()
        self.session = self.open_session()

    def open(self):
        self.connection = connect("listen")
        self.responses = self.connection.makefile("rb")
        self.call(OPS["hello"], HELLO_SUBJECTS, b"TOLL" + struct.pack("<HH", 1, 1) + name("") + b"\0" + counted(b""))

    def open_session(self):
        response = self.call(OPS["session"], 0, b"")
        if response["op"] == "error":
            raise NodeError(f"no session was opened: {response}")
        return response["session"]

    def close(self):
        self.responses.close()
        self.connection.close()

    def call(self, code, flags, body):
        return self.exchange([(code, flags, body)])[0]

    def exchange(self, requests):
        """Sends the requests in one write, and returns the responses in the same order."""
        self.connection.sendall(b"".join(
            struct.pack("<IHHQ", 16 + len(body), code, flags, call_id) + body
            for call_id, (code, flags, body) in enumerate(requests, 1)))
        responses = {}
        while len(responses) < len(requests):
            length, code, flags, call_id = struct.unpack("<IHHQ", Reader(self.responses.read(16)).take(16))
            response = responses[call_id] = read_response(code, flags, Reader(self.responses.read(length - 16)))
            if response.get("closes"):
                self.close()
                self.open()
                break
        return [responses[call_id] for call_id in sorted(responses)]

    def send(self, step):
        """Returns the responses, and each handle that had to be prepared for them."""
        prepared = []
        items = step.get("items", [step])
        requests = [self.encode(item, prepared) for item in items]
        if step["op"] == "batch":
            body = b"".join(struct.pack("<IHH", 8 + len(body), code, flags) + body for code, flags, body in requests)
            requests = [(OPS["batch"], 0, struct.pack("<I", len(requests)) + body)]
        responses = self.exchange(requests)
        for response in responses:
            if response["op"] == "error" and response["detail_kind"] == LAYOUT_DETAIL:
                self.handles.pop((response["detail"]["api"], response["detail"]["class"]), None)
        return {"prepared": prepared, "responses": responses}

    def encode(self, step, prepared):
        if step["op"] == "inline":
            return encode_inline(step)
        if "age" in step:
            return OPS[step["op"]], 0, self.follow_up_body(step)

        target = step["api"], step.get("class", "")
        if target not in self.handles:
            prepared.append(self.call(OPS["prepare"], 0, name(target[0]) + name(target[1])))
            unknown = {"handle": 9999, "layout": 0, "slots": [], "meters": [], "limits": []}
            self.handles[target] = unknown if prepared[-1]["op"] == "error" else prepared[-1]
        flags, body = self.request_body(step, self.handles[target])
        return damage(OPS[step["op"]], flags, body, step["damage"]) if "damage" in step else (OPS[step["op"]], flags, body)

    def follow_up_body(self, step):
        lease = struct.pack("<Q", step["lease_ms"] * 10**6)
        copies = 2 if step["op"] == "prolong" else 1
        amounts = bytes([len(step["costs"])]) + b"".join(
            struct.pack("<Q", amount) * copies + name(meter) for meter, amount in step["costs"].items())
        rest = {"renew": lease, "prolong": lease + amounts, "settle": amounts}.get(step["op"], b"")
        return bytes.fromhex(self.ids.find(step)) + rest

    def request_body(self, step, handle):
        op, options = step["op"], step["options"]
        flags = LONG_VALUES * ("long_values" in options) | CAN_WAIT * step.get("can_wait", False)
        fields = b""
        if op in ("check", "peek", "reserve"):
            flags |= NUMBERS * ("numbers" in options) | RENDERED * ("rendered" in options)
            if "deadline" in options:
                flags |= DEADLINE
                fields += struct.pack("<Q", 0 if "late" in options else DISTANT_DEADLINE)
        if "id" in step:
            flags |= REQUEST_ID
            fields += struct.pack("<QQ", self.session, self.sequences.setdefault(step["id"], len(self.sequences) + 1))

        def by_meter(amounts):
            meters = handle["meters"] if amounts else []
            return [amounts.get(meter, int(meter == "requests")) for meter in meters]

        if op in ("set", "adjust"):
            names = [limit["name"] for limit in handle["limits"]]
            index = names.index(step["limit"]) if step.get("limit") in names else ALL_LIMITS
            flags |= ONLY * (op == "adjust" and step.get("only", False))
            fields = struct.pack("<qH", step["units"], index) + fields
        else:
            costs = by_meter(step["costs"])
            fields = bytes([len(costs)]) + fields + struct.pack(f"<{len(costs)}Q", *costs)

        values = {**step["attributes"], "method": step["method"], "path": step["path"]}
        slots = [(bit, values[slot["name"]]) for bit, slot in enumerate(handle["slots"]) if slot["name"] in values]
        body = struct.pack("<IIQ", handle["handle"], sum(1 << bit for bit, _ in slots), handle["layout"]) + fields
        body += b"".join(counted(value.encode()) for _, value in slots)
        if op == "reserve":
            minimums = by_meter(step["at_least"])
            body = struct.pack(f"<QB{len(minimums)}Q", step["lease_ms"] * 10**6, len(minimums), *minimums) + body
        return flags, body


def encode_inline(step):
    body = bytes([len(step["limits"])])
    for limit in step["limits"]:
        window = 60 * 10**9 * (limit["kind"] <= 5)
        body += struct.pack("<QQQQBB", limit["cost"], limit["units"], window, 3 * (limit["kind"] == 1), limit["kind"], 0)
        body += counted(limit["key"].encode())
    return OPS["peek_inline" if step["is_peek"] else "check_inline"], NUMBERS, body


def damage(code, flags, body, seed):
    choice, position = seed % 6, seed // 6 % len(body)
    return [
        (code, flags, body[:position]),
        (code, flags, body + b"\0"),
        (code, flags | 0x800, body),
        (0x7001, flags, body),
        (code, flags, body[:7] + b"\x80" + body[8:]),
        (code, flags, body[:8] + bytes(8) + body[16:]),
    ][choice]
