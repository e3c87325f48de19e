"""Sends steps to Envoy's rate limit service, and decodes the responses."""
import struct

import h2.config
import h2.connection
import h2.events
from node import NodeError, connect

HEADERS = [
    (":method", "POST"), (":scheme", "http"), (":authority", "localhost"),
    (":path", "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"),
    ("content-type", "application/grpc"), ("te", "trailers"),
]
# The names of a response's fields by number. A field with a table of its own is a message.
HEADER = {1: "key", 2: "value", 3: "raw_value"}
METADATA = {1: ("fields", {1: "key", 2: ("value", {2: "number", 3: "string", 4: "bool"})})}
STATUS = {1: "code", 2: ("current_limit", {1: "requests_per_unit", 2: "unit", 3: "name"}), 3: "limit_remaining",
          4: ("duration_until_reset", {1: "seconds", 2: "nanos"})}
RESPONSE = {1: "overall_code", 2: ("statuses", STATUS), 3: ("response_headers", HEADER), 4: ("request_headers", HEADER),
            5: "raw_body", 6: ("metadata", METADATA)}
REPEATED = {"statuses", "response_headers", "request_headers", "fields"}


def varint(number):
    return bytes([number & 0x7F | 0x80]) + varint(number >> 7) if number > 0x7F else bytes([number])


def field(number, value):
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(data)) + data


def read_varint(data):
    length = next(index for index, byte in enumerate(data, 1) if byte < 0x80)
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data[:length])), data[length:]


def decode(data, names):
    message = {}
    while data:
        tag, data = read_varint(data)
        name = names.get(tag >> 3, str(tag >> 3))
        if tag & 7 == 1:
            value, data = struct.unpack("<d", data[:8])[0], data[8:]
        else:
            value, data = read_varint(data)
        if tag & 7 == 2:
            content, data = data[:value], data[value:]
            if isinstance(name, tuple):
                name, value = name[0], decode(content, name[1])
            else:
                value = content.decode(errors="backslashreplace")
        message[name] = [*message.get(name, []), value] if name in REPEATED else value
    return message


class EnvoyFrontend:
    def __init__(self, _node, ids):
        self.ids = ids
        self.socket = connect("rls")
        self.http2 = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self.http2.initiate_connection()

    def close(self):
        self.socket.close()

    def send(self, step):
        descriptors = [self.descriptor(step, step.get("attributes", {}))]
        if "second_descriptor" in step:
            descriptors.append(self.descriptor(step, step["second_descriptor"]))
        message = field(1, step["api"]) + b"".join(field(2, descriptor) for descriptor in descriptors)
        if "damage" in step:
            choice, position = step["damage"] % 3, step["damage"] // 3 % len(message)
            message = [message[:position], field(1, step["api"]), message + field(2, b"")][choice]
        return self.call(message)

    def descriptor(self, step, attributes):
        if step["op"] == "release":
            return field(1, field(1, "permit") + field(2, self.ids.find(step)))

        entries = {key: step[key] for key in ("method", "path", "limit") if key in step} | attributes
        entries |= {f"@cost.{meter}": str(amount) for meter, amount in step["costs"].items() if meter != "requests"}
        hits = step["costs"].get("requests")
        options = b""
        if step["op"] == "report":
            entries["report"] = "true"
        elif step["op"] == "adjust":
            hits = abs(step["units"])
            if step["units"] < 0:
                options += field(4, 1)
            else:
                entries["settle"] = "true"
        if "quota" in step:
            options += field(2, field(1, step["quota"][0]) + field(2, step["quota"][1]))
        if hits is not None:
            options += field(3, field(1, hits))
        return b"".join(field(1, field(1, key) + field(2, value)) for key, value in entries.items()) + options

    def call(self, message):
        stream = self.http2.get_next_available_stream_id()
        self.http2.send_headers(stream, HEADERS)
        self.http2.send_data(stream, struct.pack(">BI", 0, len(message)) + message, end_stream=True)
        headers, body = {}, b""
        while True:
            self.socket.sendall(self.http2.data_to_send())
            if not (data := self.socket.recv(65536)):
                raise NodeError("the server closed the gRPC connection")
            events = self.http2.receive_data(data)
            for event in events:
                if isinstance(event, (h2.events.ResponseReceived, h2.events.TrailersReceived)):
                    headers.update(event.headers)
                elif isinstance(event, h2.events.DataReceived):
                    body += event.data
                    self.http2.acknowledge_received_data(event.flow_controlled_length, stream)
            if any(isinstance(event, (h2.events.StreamEnded, h2.events.StreamReset)) and event.stream_id == stream
                   for event in events):
                response = decode(body[5:], RESPONSE)
                fields = response.pop("metadata", {}).get("fields", [])
                metadata = {entry["key"]: next(iter(entry["value"].values()), None) for entry in fields}
                return {"headers": headers, **response, "metadata": metadata}
