"""Imports from real servers: single ones, Sentinels and clusters, also while slots move and shards fail.

Each case fills the source, runs `redis import`, and compares the target with what it has written. All cases run
with redis-server, and again with valkey-server if that is installed. CASES=WORD runs only those with WORD in their name.
"""
import binascii
import contextlib
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from urllib.parse import quote

from servers import BINARY, TEMP, Tollkeeper, free_port, spawn, until

PASSWORD = "hunter2/?#@:+ %x"
ESCAPED = quote(PASSWORD, safe="")
WRITE = {"string": "SET", "list": "RPUSH", "set": "SADD", "hash": "HSET", "zset": "ZADD"}
HOUR = 3_600_000
running = []


class Refused(Exception):
    pass


def encode(words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def decode(file):
    line = file.readline()
    kind, text = line[:1], line[1:-2]
    if not line:
        raise ConnectionError("closed")
    if kind == b"-":
        raise Refused(text.decode())
    if kind in b"$*" and text == b"-1":
        return None
    if kind == b"*":
        return [decode(file) for _ in range(int(text))]
    if kind == b"$":
        return file.read(int(text) + 2)[:-2]
    return int(text) if kind == b":" else text


class Connection:
    """Call it to send a command. Unlike those of servers.py, it takes any bytes, and raises errors."""

    def __init__(self, where):
        def connect():
            stream = socket.socket(socket.AF_UNIX if isinstance(where, str) else socket.AF_INET)
            stream.settimeout(60)
            stream.connect(where)
            return stream.makefile("rwb")
        self.file = until(f"a server at {where}", connect)

    def __call__(self, *words):
        self.file.write(encode(words))
        self.file.flush()
        return decode(self.file)


class Source(Connection):
    """A Redis, a Valkey or a Sentinel. The test talks to it through its Unix socket."""

    def __init__(self, *config, password=None, tls=None, flags=()):
        directory = Path(tempfile.mkdtemp(dir=TEMP))
        self.port, self.socket = free_port(), f"{directory}/socket"
        self.address = f"127.0.0.1:{self.port}"
        lines = ["bind 127.0.0.1", f"dir {directory}", f"unixsocket {self.socket}", f"port {0 if tls else self.port}"]
        if tls:
            lines += [f"tls-port {self.port}", f"tls-cert-file {tls}/tls.crt", f"tls-key-file {tls}/tls.key",
                      f"tls-ca-cert-file {tls}/ca.crt", "tls-cluster yes", "tls-replication yes"]
        if password:
            lines.append(f'requirepass "{password}"')
        if not flags:
            lines += ['save ""', "repl-diskless-sync-delay 0"]
        (directory / "conf").write_text("\n".join([*lines, *config, ""]))
        self.process = spawn(PROGRAM, directory / "conf", *flags)
        running.append(self.process)
        super().__init__(self.socket)
        if password:
            self("AUTH", password)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def knows(self, command):
        return self("COMMAND", "INFO", command) != [None]


class Target(Connection):
    def __init__(self, *flags):
        server = Tollkeeper(*flags)
        running.append(server.process)
        self.port = server.port
        self.address = f"127.0.0.1:{server.port}"
        super().__init__(("127.0.0.1", server.port))

    def content(self):
        """All keys, in the form of `generate`."""
        found = {}
        for database in range(16):
            self("SELECT", database)
            for name in self("KEYS", "*"):
                kind = self("TYPE", name).decode()
                if kind == "string":
                    value = [(self("GET", name),)]
                elif kind == "list":
                    value = [(word,) for word in self("LRANGE", name, 0, -1)]
                elif kind == "set":
                    value = sorted((word,) for word in self("SMEMBERS", name))
                elif kind == "hash":
                    words = self("HGETALL", name)
                    value = sorted(zip(words[::2], words[1::2], strict=True))
                else:
                    words = self("ZRANGE", name, 0, -1, "WITHSCORES")
                    value = sorted(zip(words[1::2], words[::2], strict=True))
                millis = self("PTTL", name)
                assert millis == -1 or HOUR / 2 < millis <= HOUR, (name, millis)
                found[database, name] = (kind, value, millis != -1)
        self("SELECT", 0)
        return found


def generate(seed, count, databases=(0,)):
    """Keys of all types with any bytes, and large ones after the first 95:

    {(database, name): (type, elements, whether it expires)}
    """
    rng = random.Random(seed)
    keys = {}
    for number in range(count):
        kind = rng.choice(list(WRITE))
        size = 1 if kind == "string" else 2500 if number >= 95 else rng.randint(1, 4)
        words = [rng.randbytes(rng.randint(0, 3)) + b"-%d" % index for index in range(size)]
        if kind == "hash":
            value = [(word, rng.randbytes(2)) for word in words]
        elif kind == "zset":
            value = [(rng.choice([b"-inf", b"0.5", b"1700000000123"]), word) for word in words]
        else:
            value = [(word,) for word in words]
        name = rng.randbytes(rng.randint(0, 4)).replace(b"{", b"") + b":%d:%d" % (seed, number)
        keys[rng.choice(databases), name] = (kind, value if kind == "list" else sorted(value), rng.random() < 0.5)
    return keys


def fill(server, keys):
    for (database, name), (kind, value, expires) in keys.items():
        if database:
            server("SELECT", database)
        server(WRITE[kind], name, *(word for element in value for word in element))
        if expires:
            server("PEXPIRE", name, HOUR)
        if database:
            server("SELECT", 0)
    return keys


def run(address, *flags, code=0, to=None, variable=None):
    """Imports, and checks what holds for each import. Returns the report, with all output as `said`."""
    environment = {name: value for name, value in os.environ.items() if name != "REDISCLI_AUTH"}
    if variable:
        environment["REDISCLI_AUTH"] = variable
    command = [BINARY, "redis", "import", address, "--to", (to or TARGET).address, "--json", *map(str, flags)]
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=300, check=False)
    said = done.stdout + done.stderr
    assert done.returncode == code, (address, done.returncode, said[:2000])
    assert "hunter2" not in said, said
    report = json.loads(done.stdout or "{}")
    if report:
        assert report["found"] == sum(report[count] for count in ("copied", "kept", "gone", "failed")), said
        assert report["failed"] == len(report["failures"]), said
        assert report["complete"] == (code == 0) == (not report["failures"] and not report["gaps"]), said
    return {**report, "said": said}


def copies(keys, address, *flags, **options):
    """Checks that an import into an empty target copies exactly these keys, and counts each once."""
    TARGET("FLUSHALL")
    report = run(address, *flags, **options)
    content = TARGET.content()
    wrong = [(database, name[:50]) for database, name in keys | content
             if keys.get((database, name)) != content.get((database, name))]
    assert not wrong, (address, wrong, report["said"][:2000])
    assert (report["copied"], report["replaced"]) == (len(keys), 0), report["said"][:2000]
    return report


def refuses(words, address, *flags, **options):
    TARGET("FLUSHALL")
    said = run(address, *flags, code=2, **options)["said"]
    assert words in said and not TARGET.content(), said


def only(keys, wanted):
    return {key: value for key, value in keys.items() if wanted(*key)}


def slot_of(name):
    if b"{" in name:
        name = name[name.index(b"{") + 1:name.index(b"}")]
    return binascii.crc_hqx(name, 0) % 16384


class Relay:
    """Stands before a server. `hook` sees each command first, and may return the bytes to send in its place."""

    def __init__(self, port, hook):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.port, self.hook = port, hook
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client = self.listener.accept()[0]
            with contextlib.suppress(OSError):
                server = socket.create_connection(("127.0.0.1", self.port))
                for stream in client, server:
                    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.commands, args=(client, server), daemon=True).start()
                threading.Thread(target=self.replies, args=(client, server), daemon=True).start()
                continue
            client.close()

    def commands(self, client, server):
        file = client.makefile("rb")
        with contextlib.suppress(OSError):
            while True:
                words = decode(file)
                server.sendall(self.hook(words) or encode(words))
        with contextlib.suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)

    def replies(self, client, server):
        with contextlib.suppress(OSError):
            while data := server.recv(65536):
                client.sendall(data)
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)


def once(command, action, skip=0):
    """A hook that acts before one use of a command. `left` is negative once it has acted."""
    def hook(words):
        if words[0] == command:
            hook.left -= 1
            if hook.left == -1:
                action()
    hook.left = skip
    return hook


class Cluster:
    """Three masters, and perhaps a replica of the second."""

    def __init__(self, *config, has_replica=False, **options):
        self.nodes = []
        for _ in range(3 + has_replica):
            bus = free_port()
            node = Source("cluster-enabled yes", f"cluster-port {bus}", "cluster-require-full-coverage no",
                          "cluster-allow-replica-migration no", *config, **options)
            node.bus, node.id = bus, node("CLUSTER", "MYID")
            node("CLUSTER", "SET-CONFIG-EPOCH", len(self.nodes) + 1)
            self.nodes.append(node)
        self.masters = self.nodes[:3]
        self.owners = [self.masters[slot * 3 // 16384] for slot in range(16384)]
        for master in self.masters:
            slots = [slot for slot, owner in enumerate(self.owners) if owner is master]
            master("CLUSTER", "ADDSLOTSRANGE", slots[0], slots[-1])
        for index, node in enumerate(self.nodes):
            for other in self.nodes[:index]:
                node("CLUSTER", "MEET", "127.0.0.1", other.port, other.bus)
        until("the nodes to meet", lambda: all(len(node("CLUSTER", "SLOTS")) == 3 for node in self.nodes))
        until("all ids", lambda: all(other.id in node("CLUSTER", "NODES") for node in self.nodes for other in self.nodes))
        if has_replica:
            self.nodes[3]("CLUSTER", "REPLICATE", self.masters[1].id)
        until("the cluster", lambda: all(b"cluster_state:ok" in node("CLUSTER", "INFO") for node in self.nodes))

    def fill(self, keys):
        for master in self.masters:
            fill(master, self.part(keys, master))
        return keys

    def part(self, keys, master):
        return only(keys, lambda _, name: self.owners[slot_of(name)] is master)

    def fill_slot(self, master):
        """Writes ten keys of one slot that this master has, and returns the slot and the keys."""
        used = (b"{%d}" % number for number in range(10_000))
        tag = next(tag for tag in used if self.owners[slot_of(tag)] is master
                   and not master("CLUSTER", "COUNTKEYSINSLOT", slot_of(tag)))
        keys = {(0, tag + b"%d" % number): ("list", [(b"a",), (b"a",)], True) for number in range(10)}
        return slot_of(tag), fill(master, keys)

    def begin(self, slot, to):
        to("CLUSTER", "SETSLOT", slot, "IMPORTING", self.owners[slot].id)
        self.owners[slot]("CLUSTER", "SETSLOT", slot, "MIGRATING", to.id)

    def move_keys(self, slot, to, count=1000):
        if names := self.owners[slot]("CLUSTER", "GETKEYSINSLOT", slot, count):
            self.owners[slot]("MIGRATE", "127.0.0.1", to.port, "", 0, 60_000, "KEYS", *names)

    def finish(self, slot, to):
        self.move_keys(slot, to)
        for master in to, *self.masters:
            master("CLUSTER", "SETSLOT", slot, "NODE", to.id)
        self.owners[slot] = to
        until("one epoch", lambda: len({master("CLUSTER", "INFO").split(b"current_epoch:")[1].split()[0]
                                        for master in self.masters}) == 1)

    def move(self, slot, to):
        self.begin(slot, to)
        self.finish(slot, to)


def skip(why):
    print(f"SKIPPED {PROGRAM}: {why}")


def urls_lead_to_their_database():
    source = Source(password=PASSWORD)
    source("ACL", "SETUSER", "ann", "on", f">{PASSWORD}", "~*", "+@read", "+info", "+select", "+multi", "+exec")
    source("ACL", "SETUSER", "bob", "on", "nopass", "~*", "+@all")
    keys = fill(source, generate(1, 7, (0, 2)))
    second = only(keys, lambda database, _: database == 2)
    host = source.address
    for url in (f"redis://:{ESCAPED}@{host}/2?protocol=3", f"valkey://ann:{ESCAPED}@{host}/2/", f"redis://bob@{host}/02",
                f"redis://:{PASSWORD}@{host}?db=2", f"redis://{ESCAPED}@{host}/?database=2",
                f"redis://ann@localhost:{source.port}/2?password={ESCAPED}", f"unix://:{ESCAPED}@{source.socket}?db=2"):
        report = copies(second, url)
        assert report["other_databases"] == [{"database": 0, "keys": len(keys) - len(second)}], report
        assert "excludes database 0" in report["said"]
    copies(keys, host, variable=PASSWORD)
    copies(keys, f"redis://ann@{host}/", variable=PASSWORD)
    refuses("NOAUTH", host)
    refuses("WRONGPASS", f"redis://:hunter2@{host}")
    refuses("keyPrefix", f"redis://:{ESCAPED}@{host}?keyPrefix=a")
    refuses("SELECT", f"redis://:{ESCAPED}@{host}/99")
    refuses("several hosts", f"redis://:{ESCAPED}@{host},{host}")
    refuses("not a Sentinel", f"sentinel://:{ESCAPED}@{host}")
    refuses("--from-tls", f"rediss://:{ESCAPED}@{host}?ssl_ca_certs=ca.pem")
    refuses("AUTH failed", f"redis://:{ESCAPED}@{Source('rename-command AUTH x').address}")


def each_key_that_is_not_copied_is_named():
    source = Source("databases 20")
    keys = fill(source, generate(2, 100, (0, 1, 15)))
    streams = [b"stream\xff\n%d" % number for number in range(30)]
    for name in streams:
        source("XADD", name, "*", "a", 1)
    source("SET", "long value", "x" * 200_000)
    source("HSET", "long pair", "f" * 131_072, "v" * 131_072)
    source("SET", "n" * 300_000, 1)
    fill(source, {(17, b"far"): ("string", [(b"1",)], False)})
    named = [f"stream\\xff\\n{number}: " for number in range(30)] + ["long value: ", "long pair: ", "nnn", "far: "]
    if source.knows("HEXPIRE"):
        source("HSET", "fields", "a", 1, "b", 2)
        source("HEXPIRE", "fields", 3600, "FIELDS", 1, "b")
        named.append("fields: ")
    keys |= fill(source, {(0, b""): ("string", [(b"",)], False),
                          (0, b"n" * 65_535): ("list", [(b"a" * 30_000,), (b"b" * 30_000,)], True),
                          (0, b"longest"): ("list", [(b"a" * 131_072,)] * 3, False)})

    TARGET("FLUSHALL")
    dry = run(source.address, "--dry-run", code=1)
    assert not TARGET.content()
    report = copies(keys, source.address, code=1)
    assert (dry["copied"], dry["failures"]) == (report["copied"], report["failures"])
    assert report["failed"] == len(named)
    assert all(any(line.startswith(name) for line in report["failures"]) for name in named), report["failures"]


def refusals_of_either_side_are_named():
    source = Source()
    keys = fill(source, {(0, b"%s%d" % (side, number)): ("string", [(b"x" * 20_000,)], False)
                         for side in (b"a", b"b") for number in range(40)})
    source("ACL", "SETUSER", "ann", "on", "nopass", "~a*", "+@all")
    report = copies(only(keys, lambda _, name: name < b"b"), f"ann@{source.address}", code=1)
    assert len([line for line in report["failures"] if line.startswith("b") and "NOPERM" in line]) == 40
    source("ACL", "SETUSER", "ann", "-scan")
    refuses("NOPERM", f"ann@{source.address}")

    keys |= fill(source, {(0, b"log"): ("list", [(b"%d" % number * 500,) for number in range(2000)], False)})
    for pattern in "log", "*":
        small = Target("--resp-max-bytes", "1MiB")
        report = run(source.address, "--pattern", pattern, to=small, code=1)
        named = {(0, line.split(": ")[0].encode()) for line in report["failures"] if "OOM" in line}
        content = small.content()
        assert content.items() <= keys.items() and len(content) == report["copied"], report["said"]
        assert content.keys() ^ named == (keys.keys() if pattern == "*" else {(0, b"log")}), report["said"]


def keys_that_change_or_come_twice_count_once():
    source = Source()
    keys = fill(source, generate(3, 7))
    source("MSET", "deleted", 1, "retyped", 1)

    def change():
        source("DEL", "deleted", "retyped")
        keys.update(fill(source, {(0, b"retyped"): ("list", [(b"a",)], False)}))
    report = copies(keys, Relay(source.port, once(b"MULTI", change)).address)
    assert report["gone"] == 1

    def repeat(words):
        """The first page has each key twice, and the second has all again."""
        if words[0] == b"SCAN":
            script = "local all = redis.call('keys', '*') for i = 1, #all do all[#all + 1] = all[i] end return {ARGV[1], all}"
            return encode(["EVAL", script, 0, int(words[1] == b"0")])
    copies(keys, Relay(source.port, repeat).address)


def a_broken_connection_names_what_was_under_way():
    source = Source()
    names = {f"k{number}" for number in range(500)}
    source("MSET", *(word for name in names for word in (name, 1)))

    def hang_up():
        raise ConnectionError
    for is_target in False, True:
        TARGET("FLUSHALL")
        relay = Relay((TARGET if is_target else source).port, once(b"MULTI", hang_up, skip=300))
        report = run((source if is_target else relay).address, to=relay if is_target else TARGET, code=2)
        named = {line.split(": ")[0] for line in report["failures"]}
        held = {name.decode() for _, name in TARGET.content()}
        assert named and named <= names and len(held - named) == report["copied"] > 0, report["said"]


def a_replica_without_its_master_is_incomplete():
    replica = Source()
    keys = fill(replica, generate(4, 7))
    replica("REPLICAOF", "127.0.0.1", free_port())
    assert "replica" in copies(keys, replica.address, code=1)["gaps"][0]
    copies(keys, replica.address, "--only-this-node")


def a_sentinel_leads_to_its_master():
    main, other = Source(password=PASSWORD), Source()
    keys, other_keys = fill(main, generate(5, 7, (0, 1))), fill(other, generate(6, 7))
    first = only(keys, lambda database, _: database == 1)
    watch = [f"sentinel monitor main 127.0.0.1 {main.port} 1", f'sentinel auth-pass main "{PASSWORD}"']
    lone = Source(*watch, flags=["--sentinel"]).address
    both = Source(*watch, f"sentinel monitor other 127.0.0.1 {other.port} 1", password="hunter2s", flags=["--sentinel"]).address
    down = f"127.0.0.1:{free_port()}"
    file = TEMP / "sentinel-password"
    file.write_text("hunter2s\n")

    copies(keys, lone, variable=PASSWORD)
    copies(first, f"sentinel://:{ESCAPED}@{down}/1;sentinel://:{ESCAPED}@{lone}/1")
    copies(first, f"redis+sentinel://:{ESCAPED}@{down},{both}/main/1?sentinel_password=hunter2s")
    copies(first, f"redis-sentinel://{ESCAPED}@{both}/1#main", "--sentinel-password-file", file)
    copies(keys, f"redis://:hunter2s@{down}?addr={both}&master_name=main&password={ESCAPED}")
    copies(other_keys, f"redis://:hunter2s@{both}", "--master", "other")
    refuses("main, other", f"redis://:hunter2s@{both}")
    refuses("main, other", f"redis://:hunter2s@{both}#third")
    refuses("--sentinel-password-file", f"redis://:{ESCAPED}@{both}#main")
    refuses("NOAUTH", lone)
    other("REPLICAOF", "127.0.0.1", free_port())
    refuses("not a master", f"redis://:hunter2s@{both}#other")
    main.kill()
    refuses(main.address, lone, variable=PASSWORD)


def any_node_leads_to_all_shards():
    is_valkey = PROGRAM.startswith("valkey") and Source()("CONFIG", "GET", "cluster-databases")
    cluster = Cluster(*["cluster-databases 4"] * bool(is_valkey), has_replica=True)
    keys = cluster.fill(generate(7, 40, (0, 1, 3) if is_valkey else (0,)))
    first, second, third, replica = cluster.nodes
    for node in first, replica:
        assert sorted(copies(keys, node.address)["servers"]) == sorted(master.address for master in cluster.masters)
    copies(keys, f"redis+cluster://127.0.0.1:{free_port()},{third.address}")
    if is_valkey:
        report = copies(only(keys, lambda database, _: database == 3), f"valkey://{second.address}/3")
        assert sum(other["keys"] for other in report["other_databases"]) == len(keys) - report["copied"]
    else:
        copies({}, f"redis://{second.address}/3", code=1)

    for flags in [], ["--keep-existing"], ["--only-this-node"]:
        TARGET("FLUSHALL")
        for master in cluster.masters:
            run(master.address, *flags)
        assert TARGET.content() == keys
    until("the replica", lambda: b"master_link_status:up" in replica("INFO") and second("WAIT", 1, 1000))
    copies(cluster.part(keys, second), replica.address, "--only-this-node")

    first("ACL", "SETUSER", "ann", "on", "nopass", "~*", "+@all", "-cluster")
    assert "--only-this-node" in copies(cluster.part(keys, first), f"ann@{first.address}", code=1)["said"]
    first("ACL", "SETUSER", "ann", "+cluster")
    assert "WRONGPASS" in copies(cluster.part(keys, first), f"ann:any@{first.address}", code=1)["said"]

    def fail_over():
        second.kill()
        replica("CLUSTER", "FAILOVER", "TAKEOVER")
        until("the new master", lambda: all(node("CLUSTER", "SLOTS")[1][2][2] == replica.id for node in (first, third)))
        until("its state", lambda: b"cluster_state:ok" in replica("CLUSTER", "INFO"))
    copies(keys, Relay(first.port, once(b"SCAN", fail_over)).address)

    rest = cluster.part(keys, first) | cluster.part(keys, third)
    replica.kill()
    said = copies(rest, first.address, code=1)["said"]
    assert "5462-10922" in said and replica.address in said, said
    for node in first, third:
        node("CLUSTER", "FORGET", replica.id)
    assert "5462-10922" in copies(rest, third.address, code=1)["said"]


def slots_that_move_lose_no_key():
    cluster = Cluster()
    first, second, _ = cluster.masters
    keys = cluster.fill(generate(8, 7))

    def copies_while(command, action, skip=0):
        """The import begins with the first master, and meets the action there."""
        hook = once(command, action, skip)
        copies(keys, Relay(first.port, hook).address)
        assert hook.left < 0

    # Keys go to the master that is scanned already: with their slot, and in a migration that stays open.
    slot, more = cluster.fill_slot(second)
    keys |= more
    copies_while(b"TYPE", lambda: cluster.move(slot, first))
    slot, more = cluster.fill_slot(second)
    keys |= more
    cluster.begin(slot, first)
    cluster.move_keys(slot, first, 3)
    copies_while(b"TYPE", lambda: cluster.move_keys(slot, first, 3))
    cluster.finish(slot, first)

    # Keys leave after the scan has found them: MOVED and ASK, before and within their transactions.
    for command in b"TYPE", b"MULTI":
        copies_while(command, lambda: cluster.move(slot, second))
        cluster.move(slot, first)
        cluster.begin(slot, second)
        copies_while(command, lambda: cluster.move_keys(slot, second, 5))
        cluster.finish(slot, second)
        cluster.move(slot, first)

    # A slot is away just while its master is scanned.
    leave = once(b"SCAN", lambda: cluster.move(slot, second))
    come_back = once(b"TYPE", lambda: cluster.move(slot, first))
    copies(keys, Relay(first.port, lambda words: leave(words) or come_back(words)).address)

    # An abandoned migration strands keys.
    cluster.begin(slot, second)
    [name] = first("CLUSTER", "GETKEYSINSLOT", slot, 1)
    cluster.move_keys(slot, second, 1)
    for master in first, second:
        master("CLUSTER", "SETSLOT", slot, "STABLE")
    del keys[0, name]
    # Newer servers hide them from the scan.
    found = second("KEYS", name)
    failures = copies(keys, first.address, code=len(found))["failures"]
    assert [line.split(": ")[0].encode() for line in failures] == found, failures


def all_shards_get_tls_and_the_password():
    directory = Path(tempfile.mkdtemp(dir=TEMP))
    for words in ["ca"], ["node", "--cluster", "redis", "1=localhost"], ["client", "ann"]:
        subprocess.run([BINARY, "cert", *words], cwd=directory, check=True, capture_output=True)
    if b"Bad directive" in subprocess.run([PROGRAM, "--tls-port", "0", "--port", "0"], capture_output=True, check=False).stderr:
        return skip("it has no TLS")
    # The nodes announce 127.0.0.1, but their certificate is for localhost.
    cluster = Cluster(password=PASSWORD, tls=next(directory.rglob("node-1")))
    keys = cluster.fill(generate(9, 7) | generate(10, 7))
    first = cluster.masters[0]
    flags = ["--from-tls", next(directory.rglob("ann"))]
    copies(keys, f"rediss://:{ESCAPED}@localhost:{first.port}?ssl_cert_reqs=required", *flags)
    refuses("certificate", f"valkeys://:{ESCAPED}@localhost:{first.port}")

    for node, hostname in zip(cluster.masters, ("localhost", "localhost", ""), strict=True):
        node("CONFIG", "SET", "cluster-announce-hostname", hostname, "cluster-preferred-endpoint-type", "hostname")
    until("the host names", lambda: first("CLUSTER", "NODES").count(b",localhost") == 2)
    report = copies(keys, f"localhost:{first.port}", *flags, variable=PASSWORD)
    assert f"localhost:{cluster.masters[1].port}" in report["servers"], report


CASES = [urls_lead_to_their_database, each_key_that_is_not_copied_is_named, refusals_of_either_side_are_named,
         keys_that_change_or_come_twice_count_once, a_broken_connection_names_what_was_under_way,
         a_replica_without_its_master_is_incomplete, a_sentinel_leads_to_its_master, any_node_leads_to_all_shards,
         slots_that_move_lose_no_key, all_shards_get_tls_and_the_password]
if not __debug__:
    sys.exit("these checks are assertions, so they cannot run with -O")
TARGET = Target()
running.clear()
for PROGRAM in "redis-server", "valkey-server":
    if not shutil.which(PROGRAM):
        skip("it is not installed")
        continue
    for case in CASES:
        if os.environ.get("CASES", "") in case.__name__:
            began_at = time.monotonic()
            case()
            while running:
                running.pop().kill()
            print(f"{PROGRAM}: {case.__name__.replace('_', ' ')} ({time.monotonic() - began_at:.1f} s)")
