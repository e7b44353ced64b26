"""What a running node offers: RESP commands, error replies, routes, metrics, JSON keys and exit codes."""

import json
import re
import time

import redis
from tests.releases.sources import literals, module_names
from tests.releases.surface.node_process import TIMEOUT_S, running_node

MODES = ("raft", "paxos", "chain", "primary-backup", "quorum", "gossip")
FAILING_COMMANDS = (
    "GET",
    "HELLO 9",
    "LPUSH raft:a 1",
    "EVALSHA 0000000000000000000000000000000000000000 0",
    "XREADGROUP GROUP g c STREAMS raft:none >",
    "AUTH nobody nothing",
)
COMMAND_LINES = (
    "status --json --url admin://{admin}",
    "keyspace list --json --url {redis}",
    "explain --json --replication quorum",
    "check --json stale.jsonl",
    "check --json fresh.jsonl",
    "check --json missing.jsonl",
    "simulate --json --seeds 1 --seconds 1 --nodes 3 --jobs 1",
    "bench --json --url redis://{redis} --requests 20 --clients 2",
    "shards --json --url redis://{redis}",
    "config history --json --url redis://{redis}",
    "upgrade status --json --url redis://{redis}",
    "serve --no-such-flag",
)
"""Every line that reaches a node names this node's address, so that none falls back to a default port."""
_VARYING_KEYS = re.compile(r"^\.faults\.|\.(counts|dropped)\.")
"""Counters that appear only after their event, which depends on timing or on the seed."""


def _write_histories(folder):
    for name, read in (("stale", 1), ("fresh", 2)):
        rows = [(0, kind, "write", value) for value in (1, 2) for kind in ("invoke", "ok")]
        rows += [(1, "invoke", "read", None), (1, "ok", "read", read)]
        events = (dict(zip(("process", "type", "f", "value"), row, strict=True)) for row in rows)
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(each) + "\n" for each in events))


def _prepare(node):
    for mode in MODES:
        node.command("KEYSPACE", "CREATE", mode, "REPLICATION", mode)
        node.command("SET", f"{mode}:a", 1)
        node.command("GET", f"{mode}:a")
    node.command("SET", "paxos:deleted", 1)
    node.command("DEL", "paxos:deleted")  # Its tombstone is collected, and counted, a second later.
    node.error_code("CONFIG SET slowlog-max-len 100")  # Gives the settings a history, where there is one.
    _write_histories(node.folder)


def _errors(node):
    for command in FAILING_COMMANDS:
        if (code := node.error_code(command)) and command.split()[0] in _commands(node):
            yield f"error reply: {command} -> {code}"


def _commands(node):
    return {name.upper() for name in node.command("COMMAND", "LIST")}


def _metrics(node):
    deadline = time.monotonic() + TIMEOUT_S
    awaited = (*MODES, "counts_collected")
    while not all(f'"{each}"' in (text := node.http("GET", "/metrics")[1]) for each in awaited):
        assert time.monotonic() < deadline, f"one of {awaited} does not appear in /metrics"
        time.sleep(0.05)
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE):
        yield f"metric: {name} ({kind})"
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE):
        values = dict(re.findall(r'(\w+)="([^"]*)"', labels))
        yield from (f"metric: {name}{{{label}}}" for label in values)
        if name == "comity_keyspace":
            yield f"metric: {name}{{protocol={values.get('protocol')},what={values.get('what')}}}"


def _routes(node):
    candidates = {
        text for name in module_names() for text in literals(name) if re.fullmatch(r"/[a-z]*", text)
    }
    for route in sorted({"/", *candidates}):
        for method in ("GET", "POST"):
            if node.http(method, route)[0] not in (401, 403, 404, 405):
                yield f"route: {method} {route}"


def _resp_names(node, expected):
    """Commands, CONFIG names and INFO fields. An expected name that works without being listed counts."""
    commands, names = _commands(node), set(node.command("CONFIG", "GET", "*")[::2])
    for kind, _, name in (each.partition(": ") for each in expected):
        if kind == "RESP command" and name not in commands:
            try:
                node.command(*name.split("|"))
            except redis.ResponseError as error:
                if "unknown" in str(error).lower():
                    continue
            commands.add(name)
        elif kind == "CONFIG GET" and name not in names and node.command("CONFIG", "GET", name):
            names.add(name)
    yield from (f"RESP command: {name}" for name in commands)
    yield from (f"CONFIG GET: {name}" for name in names)
    # The releases counted the errors of internal commands, which no client received.
    fields = set(re.findall(r"^(\w+):", node.command("INFO"), re.MULTILINE)) - {"errorstat_CONFLICT"}
    yield from (f"INFO field: {name}" for name in fields)


def _key_paths(value, prefix=""):
    if isinstance(value, dict):
        for key, each in value.items():
            yield f"{prefix}.{key}"
            yield from _key_paths(each, f"{prefix}.{key}")
    elif isinstance(value, list):
        for each in value:
            yield from _key_paths(each, prefix + "[]")


def _json_keys(node, label, text):
    try:
        value = json.loads(text)
    except TypeError, ValueError:
        return
    for path in _key_paths(value):
        if not _VARYING_KEYS.search(path):
            ports = path.replace(f":{node.admin_port}", ":ADMIN").replace(f":{node.redis_port}", ":REDIS")
            yield f"JSON key: {label}: {ports}"


def _json_replies(node):
    yield from _json_keys(node, "GET /status", node.http("GET", "/status")[1])
    for command in ("COMITY.STATUS", "KEYSPACE EXPLAIN quorum JSON", *(f"KEYSPACE INFO {m}" for m in MODES)):
        yield from _json_keys(node, command, node.command(*command.split()))


def _command_lines(node):
    addresses = {"admin": f"127.0.0.1:{node.admin_port}", "redis": f"127.0.0.1:{node.redis_port}"}
    for line in COMMAND_LINES:
        done = node.cli(line.format(**addresses).split())
        if "there is no command" not in done.stderr:
            yield f"exit code: comity {line} -> {done.returncode}"
            yield from _json_keys(node, f"comity {line.partition(' --json')[0]} --json", done.stdout)


def record(expected=()):
    with running_node() as node:
        _prepare(node)
        probes = (_errors, _metrics, _routes, _json_replies, _command_lines)
        return sorted({*(item for probe in probes for item in probe(node)), *_resp_names(node, expected)})


def check(recorded, current):
    """Compares with what `record(recorded)` gave. Of missing JSON keys, only the outermost are reported."""
    missing = sorted(set(recorded) - set(current))
    parents = tuple(each + mark for each in missing if each.startswith("JSON key") for mark in ".[")
    return [f"{each} is gone" for each in missing if not each.startswith(parents)]
