"""Redis and Valkey servers to import from, and a comparison that uses nothing of the import code."""

import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import redis
from tests.support.waiting import until

from comity.chaos.ports import free_ports

FAR_MS = 4_000_000_000_000
LIBRARY = "#!lua name=l\nredis.register_function('one', function() return 1 end)"


def raw_client(**options):
    client = redis.Redis(protocol=2, **options)
    client.response_callbacks.clear()
    return client


def _answers(port):
    try:
        return raw_client(host="127.0.0.1", port=port, retry=None).ping()
    except redis.AuthenticationError:
        return True
    except redis.ConnectionError:
        return False


@contextmanager
def source_server(program, *lines, sentinel=False, port=None):
    """Start a server with these lines of configuration, and yield its port."""
    free_port, bus_port = free_ports(2)
    port = port or free_port
    with tempfile.TemporaryDirectory() as directory:
        settings = [f"port {port}", "bind 127.0.0.1", f"dir {directory}", *lines]
        settings += [] if sentinel else ['save ""', f"cluster-port {bus_port}"]
        path = Path(directory) / "server.conf"
        path.write_text("\n".join(settings) + "\n")
        process = subprocess.Popen(
            [program, str(path), *["--sentinel"] * sentinel], stdout=subprocess.DEVNULL
        )
        try:
            until("the source starts", lambda: _answers(port))
            yield port
        finally:
            process.kill()
            process.wait(10)


@contextmanager
def source_cluster(program):
    """Start a Redis Cluster of three masters, and yield their ports."""
    with ExitStack() as stack:
        ports = [stack.enter_context(source_server(program, "cluster-enabled yes")) for _ in range(3)]
        nodes = [raw_client(host="127.0.0.1", port=port) for port in ports]
        bus_port = nodes[0].config_get("cluster-port")[1]
        for index, node in enumerate(nodes):
            node.execute_command("CLUSTER", "SET-CONFIG-EPOCH", index + 1)
            node.execute_command("CLUSTER", "ADDSLOTSRANGE", 16384 * index // 3, 16384 * (index + 1) // 3 - 1)
        for node in nodes[1:]:
            node.execute_command("CLUSTER", "MEET", "127.0.0.1", ports[0], bus_port)
        until(
            "the cluster forms",
            lambda: all(b"cluster_state:ok" in node.execute_command("CLUSTER", "INFO") for node in nodes),
        )
        yield ports


def fill(client, *, field_ttls=False):
    """Write every type, small and longer than a page, with TTLs and consumer groups."""
    run = client.execute_command
    run("SET", b"binary\xff\n", b"\0\xff", "PXAT", FAR_MS)
    run("SET", "empty", "")
    for size in (3, 600):
        numbers = range(size)
        run("RPUSH", f"list{size}", *numbers)
        run("SADD", f"set{size}", *numbers)
        run("HSET", f"hash{size}", *(word for n in numbers for word in (f"f{n}", n)))
        run("ZADD", f"zset{size}", "inf", "top", *(word for n in numbers for word in (n / 3, f"m{n}")))
        run("PEXPIREAT", f"zset{size}", FAR_MS)
        if field_ttls:
            run("HPEXPIREAT", f"hash{size}", FAR_MS + size, "FIELDS", 2, "f0", "f2")
    for number in range(1, 6):
        run("XADD", "stream", f"{number}-1", "n", number)
    run("XGROUP", "CREATE", "stream", "group", 0)
    run("XGROUP", "CREATECONSUMER", "stream", "group", "idle")
    run("XREADGROUP", "GROUP", "group", "reader", "COUNT", 3, "STREAMS", "stream", ">")
    run("XDEL", "stream", "2-1", "5-1")  # The first of these is pending.
    run("XGROUP", "CREATE", "no entries", "group", 0, "MKSTREAM")


def fill_large(client, field_ttls):
    """Write values that are too large for one RESTORE."""
    words = [b"%0500d" % number for number in range(300)]
    with client.pipeline(transaction=False) as pipe:
        pipe.set("large string", b"".join(words)).rpush("large list", *words).sadd("large set", *words)
        pipe.hset("large hash", mapping=dict.fromkeys(words, 1)).zadd("large zset", dict.fromkeys(words, 0.1))
        for number, word in enumerate(words, 1):
            pipe.xadd("large stream", {"word": word}, id=number)
        pipe.xgroup_create("large stream", "g", 0).xreadgroup("g", "c", {"large stream": ">"}, count=3)
        pipe.xdel("large stream", 2, 300).pexpireat("large stream", FAR_MS)
        if field_ttls:
            pipe.execute_command("HPEXPIREAT", "large hash", FAR_MS, "FIELDS", 2, *words[:2])
        pipe.execute()


def contents(client, *, field_ttls=False):
    """Return the type, expiry time and value of every key in the client's database."""
    run, found = client.execute_command, {}
    for key in run("KEYS", "*"):
        kind = run("TYPE", key)
        if kind == b"string":
            value = run("GET", key)
        elif kind == b"list":
            value = run("LRANGE", key, 0, -1)
        elif kind == b"set":
            value = sorted(run("SMEMBERS", key))
        elif kind == b"zset":
            flat = run("ZRANGE", key, 0, -1, "WITHSCORES")
            value = flat[::2], [float(score) for score in flat[1::2]]
        elif kind == b"hash":
            names = sorted(run("HKEYS", key))
            expiry = field_ttls and run("HPEXPIRETIME", key, "FIELDS", len(names), *names)
            value = names, run("HMGET", key, *names), expiry
        else:
            value = _stream(run, key)
        found[key] = kind, run("PEXPIRETIME", key), value
    return found


def _stream(run, key):
    flat = run("XINFO", "STREAM", key)
    info = dict(zip(flat[::2], flat[1::2], strict=True))
    groups = [
        (
            group[:8],
            sorted(consumer[:4] for consumer in run("XINFO", "CONSUMERS", key, group[1])),
            [(row[0], row[1], row[3]) for row in run("XPENDING", key, group[1], "-", "+", 1000)],
        )
        for group in run("XINFO", "GROUPS", key)
    ]
    counters = [info[name] for name in (b"last-generated-id", b"entries-added", b"max-deleted-entry-id")]
    return run("XRANGE", key, "-", "+"), counters, groups
