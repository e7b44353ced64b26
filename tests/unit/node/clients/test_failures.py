"""Traces and the cluster status describe failed commands without their data, and leave out own traffic."""

import json
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import ReplyParser
from tools.error_texts import error_texts

from comity.node.clients.descriptions import describe_error
from comity.node.clients.error_texts import ERROR_TEXTS
from comity.node.clients.failures import MAX_CASES, MAX_KINDS, MAX_TEXT_BYTES
from comity.node.status.redaction import hide_data
from comity.store.command_table import TABLE

SECRET = "hunter2"
WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(1)
    cluster.elect()
    cluster.call(1, ("CONFIG", "SET", "comity-trace-one-in", "0"))
    return cluster


def run(cluster: Cluster, *commands: tuple[str, ...]) -> list[Any]:
    """Send commands one by one on a new connection, and return their replies."""
    connection, reader = cluster.connect(1), ReplyParser(encoding="utf-8", errors="replace")
    for command in commands:
        cluster.send(1, connection, command)
        cluster.run(20)
    reader.feed(cluster.received(1, connection))
    return [reader.take() for _ in commands]


def status(cluster: Cluster, *before: tuple[str, ...]) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(run(cluster, *before, ("COMITY.CLUSTER",))[-1])["nodes"][0]["sight"]
    return found


@pytest.mark.parametrize(
    ("sent", "command", "error"),
    [
        (("LPUSH", SECRET, SECRET), "LPUSH", WRONG_TYPE),
        (("CLIENT", "ONCE", "a", "1", "LPUSH", SECRET, "x"), "LPUSH", WRONG_TYPE),
        (("client", "kill", f"{SECRET}:1"), "CLIENT KILL", "ERR No such client"),
        (("CLIENT", SECRET), "CLIENT (unknown)", "ERR unknown subcommand '…'. Try … HELP."),
        ((SECRET, SECRET), "(unknown)", "ERR unknown command '…', with args beginning with: …"),
        (("GET",), "GET", "ERR wrong number of arguments for '…' command"),
        (("AUTH", SECRET, SECRET), "AUTH", "WRONGPASS invalid username-password pair or user is disabled."),
        (("ACL", "SETUSER", "a", SECRET), "ACL SETUSER", "ERR Error in ACL SETUSER modifier '…': …"),
        (("EVAL", "return {err='ERR ' .. redis.call('GET', KEYS[1])}", "1", SECRET), "EVAL", "ERR …"),
        (("EVAL", "return {err='ERR syntax error ' .. ARGV[1]}", "0", SECRET), "EVAL", "ERR syntax error…"),
    ],
)
def test_failure_has_subcommand_and_message_but_no_data(
    cluster: Cluster, sent: tuple[str, ...], command: str, error: str
) -> None:
    sight = status(cluster, ("SET", SECRET, SECRET), sent)
    assert [(each["command"], each["error"], each["count"]) for each in sight["failures"]] == [
        (command, error, 1)
    ]
    (span,) = sight["requests"]
    assert (span["fields"].get("command", span["name"]), span["fields"]["error"]) == (command, error)
    assert SECRET not in json.dumps([sight["failures"], span]).lower()


def test_failures_in_pipelines_and_transactions_are_counted_until_resetstat(cluster: Cluster) -> None:
    run(cluster, ("SET", "k", "v"), ("MULTI",), ("HSET", "k", "f", "v"), ("EXEC",))
    cluster.call(1, ("SET", "a", "b"), ("LPUSH", "k", "v"), ("LPUSH", "k", "v"))
    assert {each["command"]: each["count"] for each in status(cluster)["failures"]} == {"HSET": 1, "LPUSH": 2}
    assert "failures" not in status(cluster, ("CONFIG", "RESETSTAT"))


def test_pipelined_failures_each_keep_their_own_span(cluster: Cluster) -> None:
    cluster.call(1, ("CLIENT", "KILL", "a:1"), ("CLIENT", "MAINT_NOTIFICATIONS", "ON"), ("GET",))
    assert [(span["name"], span["fields"]["error"]) for span in status(cluster)["requests"]] == [
        ("GET", "ERR wrong number of arguments for '…' command"),
        ("CLIENT", "ERR No such client"),
    ]


def test_only_the_latest_kinds_of_failure_are_kept(cluster: Cluster) -> None:
    names = [name.decode() for name, entry in TABLE.items() if entry.arity == 3][: MAX_KINDS // 2 + 5]
    names += [name.decode() for name, entry in TABLE.items() if entry.arity == 2][: MAX_KINDS // 2 + 5]
    cluster.call(1, *[(name,) for name in names])
    assert [each["command"] for each in status(cluster)["failures"]] == names[::-1][:MAX_KINDS]


def cases(cluster: Cluster) -> list[tuple[str, str, int]]:
    failures = cluster.hosts[1].clients.failures.report()
    return [(case.keys, case.cause, case.count) for failure in failures for case in failure.cases]


@pytest.mark.parametrize(
    ("sent", "keys", "cause"),
    [
        (("LPUSH", "k", SECRET), "k", WRONG_TYPE),
        (("CLIENT", "ONCE", "a", "1", "LPUSH", "k", SECRET), "k", WRONG_TYPE),
        (("EVAL", "return {err='ERR no ' .. KEYS[2]}", "2", "a", "b\t"), r"a b\t", r"ERR no b\t"),
        (("EVAL", "return 1", "9", "a"), "a", "ERR Number of keys can't be greater than number of args"),
        (("GET",), "", "ERR wrong number of arguments for 'get' command"),
        (("AUHT", SECRET), "", "ERR unknown command 'AUHT', with args beginning with: …"),
        ((f"AUTH {SECRET}",), "", "ERR unknown command 'AUTH', with args beginning with: …"),
        ((f"AUTH:{SECRET}",), "", "ERR unknown command 'AUTH', with args beginning with: …"),
        ((f"AUTH\t{SECRET}",), "", "ERR unknown command 'AUTH', with args beginning with: …"),
        (("ACL", "SETUSR", "a", SECRET), "", "ERR unknown subcommand 'SETUSR'. Try … HELP."),
        (("ACL", "SETUSER", "a", SECRET), "", "ERR Error in ACL SETUSER modifier '…': …"),
        (("HELLO", "2", SECRET), "", "ERR Syntax error in HELLO option '…'"),
    ],
)
def test_case_has_the_keys_and_the_cause_but_no_password(cluster, sent, keys, cause):
    run(cluster, ("SET", "k", "v"), sent, sent)
    assert cases(cluster) == [(keys, cause, 2)]


def test_cases_are_limited_in_number_and_length(cluster):
    keys = [f"{number:02}" + "k" * MAX_TEXT_BYTES for number in range(MAX_CASES + 1)]
    run(cluster, *[("INCRBY", key, "x") for key in keys])
    assert [each[0] for each in cases(cluster)] == [key[:MAX_TEXT_BYTES] + "…" for key in keys[:0:-1]]


def test_handshakes_and_tools_are_labelled_and_not_traced(cluster: Cluster) -> None:
    run(cluster, ("CONFIG", "SET", "comity-trace-one-in", "1"))
    run(cluster, ("CLIENT", "MAINT_NOTIFICATIONS", "ON"), ("CLIENT", "SETINFO", "LIB-NAME", "redis-py"))
    run(cluster, ("CLIENT", "SETINFO", "LIB-NAME", "comity-tools"), ("INFO",), ("GET",))
    run(cluster, ("HELLO", "2", "SETNAME", "comity-probe"), ("INFO",), ("COMITY.STATUS",))
    sight = status(cluster, ("GET", "k"))
    assert [span["name"] for span in sight["requests"] if span["name"] != "HELLO"] == ["GET"]
    assert [(each["command"], each["sender"]) for each in sight["failures"]] == [
        ("GET", "comity"),
        ("CLIENT MAINT_NOTIFICATIONS", "handshake"),
    ]
    assert (sight["errors"], sight["handshake_errors"]) == ({"ERR": 2}, {"ERR": 1})


@pytest.mark.parametrize(
    ("rules", "sees_arguments", "sees_key"),
    [
        ((), False, False),
        (("+slowlog|get",), False, False),
        (("+slowlog|get", "%R~*"), True, False),
        (("+scan", "~large:*"), False, True),
        (("+scan", "~other:*"), False, False),
        (("+scan", "~*", "db=1"), False, False),
    ],
)
def test_cluster_status_hides_data_that_the_user_cannot_read(
    cluster: Cluster, rules: tuple[str, ...], sees_arguments: bool, sees_key: bool
) -> None:
    login = viewer(cluster, *rules)
    run(cluster, ("CONFIG", "SET", "slowlog-log-slower-than", "0"), ("SET", "k", SECRET))
    host = cluster.hosts[1]
    host.clients.sampler.hot_keys.large_keys[0, b"large:1"] = 1 << 20, host.context.now_ns
    sight = status(cluster, login)
    assert (f"SET k {SECRET}" if sees_arguments else "SET (hidden)") in [
        slow["words"] for slow in sight["slow"]
    ]
    assert [hot["key"] for hot in sight["keys"]] == ["large:1" if sees_key else "(hidden)"]


def test_slow_commands_show_subcommands_and_escape_control_characters(cluster: Cluster) -> None:
    threshold = ("CONFIG", "SET", "slowlog-log-slower-than", "0")
    run(cluster, threshold, ("SET", "k", "a\0\n"), ("CONFIG", "SET", "maxclients", "500"))
    assert {"SET k a\\x00\\n", "CONFIG SET"} <= {slow["words"] for slow in status(cluster)["slow"]}


def viewer(cluster: Cluster, *rules: str) -> tuple[str, ...]:
    """Create a user who may read the cluster status, and return the command that logs in."""
    assert run(cluster, ("ACL", "SETUSER", "viewer", "on", ">pw", "+comity.cluster", *rules)) == ["OK"]
    return "AUTH", "viewer", "pw"


def test_hidden_slow_command_keeps_only_a_known_subcommand(cluster: Cluster) -> None:
    login, threshold = viewer(cluster), ("CONFIG", "SET", "slowlog-log-slower-than", "0")
    run(cluster, threshold, ("CLIENT", "KILL", SECRET), ("CLIENT", "ID"), ("CLIENT", SECRET), ("GET", "kill"))
    shown = {slow["words"] for slow in status(cluster, login)["slow"]}
    assert {"CLIENT KILL (hidden)", "CLIENT ID", "GET (hidden)"} <= shown
    assert SECRET not in str(shown)


@pytest.fixture
def samples_every_key(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.clients.trace_sampler.KEY_SAMPLE_INTERVAL", 1)
    monkeypatch.setattr("comity.node.clients.hot_keys.LARGE_KEY_BYTES", 1)
    run(cluster, ("CONFIG", "SET", "comity-trace-one-in", "1"))


@pytest.mark.usefixtures("samples_every_key")
def test_tools_make_no_hot_keys_and_displace_no_slow_commands(cluster: Cluster) -> None:
    run(cluster, ("CONFIG", "SET", "slowlog-log-slower-than", "0"), ("SET", "app", "v"), ("GET", "app"))
    run(
        cluster,
        ("CLIENT", "SETINFO", "LIB-NAME", "comity-tools"),
        ("SET", "tool", "v"),
        *[("GET", "tool")] * 20,
    )
    sight = status(cluster)
    assert [hot["key"] for hot in sight["keys"]] == ["app"]
    senders = {slow["words"]: slow["sender"] for slow in sight["slow"]}
    assert (senders["GET app"], senders["GET tool"]) == ("", "comity")


def test_proxied_slow_command_is_an_applications_only_on_the_clients_node() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    follower = leader % 3 + 1
    cluster.call(leader, ("CONFIG", "SET", "slowlog-log-slower-than", "0"))
    cluster.run(200)
    cluster.call(follower, ("SET", "k", "v"))
    assert [
        node
        for node, host in cluster.hosts.items()
        for slow in host.cluster_status.local_status().slow
        if slow.words == "SET k v" and not slow.sender
    ] == [follower]


@pytest.mark.usefixtures("samples_every_key")
def test_hot_keys_are_reported_and_hidden_by_database(cluster: Cluster) -> None:
    for database in ("0", "1"):
        cluster.call(1, ("SELECT", database), ("SET", "k", "v"), within_ms=4000)
        run(cluster, ("SELECT", database), ("GET", "k"))
    assert [(hot["database"], hot["key"]) for hot in status(cluster)["keys"]] == [(0, "k"), (1, "k")]
    sight = status(cluster, viewer(cluster, "+scan", "~*", "db=1"))
    assert [(hot["database"], hot["key"]) for hot in sight["keys"]] == [(0, "(hidden)"), (1, "k")]


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("a\u202e\n".encode(), r"a\xe2\x80\xae\n"),
        (b"\xff", r"\xff"),
        (rb"\xff", r"\\xff"),
        (b"a" + b"\xff" * 60, "a" + r"\xff" * 49 + "…"),
    ],
)
def test_hot_keys_and_slow_commands_are_escaped_as_in_the_key_browser(
    cluster: Cluster, key: bytes, shown: str
) -> None:
    run(cluster, ("CONFIG", "SET", "slowlog-log-slower-than", "0"))
    cluster.call(1, ("GET", key))
    cluster.hosts[1].clients.sampler.hot_keys.large_keys[0, key] = 1 << 20, cluster.now_ns
    sight = status(cluster)
    assert [hot["key"] for hot in sight["keys"]] == [shown]
    # The command's name takes the room of one escape.
    assert "GET " + shown.replace(r"\xff…", "…") in [slow["words"] for slow in sight["slow"]]


@pytest.mark.parametrize(
    ("hot", "pattern", "is_shown"),
    [
        ({"key": r"a\x01b", "database": 0}, "a\x01*", True),
        ({"key": r"a\\x01b", "database": 0}, "a\x01*", False),
        ({"key": r"a\x01b"}, "a*", False),
        ({"key": "a…", "database": 0}, "a…*", False),
        ({"key": r"a\q", "database": 0}, "a*", False),
    ],
)
def test_acl_is_checked_against_the_unescaped_hot_key(
    cluster: Cluster, hot: dict[str, Any], pattern: str, is_shown: bool
) -> None:
    viewer(cluster, "+scan", f"~{pattern}")
    rights = cluster.hosts[1].access.users[b"viewer"]
    found = hide_data({"nodes": [{"sight": {"keys": [dict(hot)]}}], "keyspaces": []}, rights)
    assert found["nodes"][0]["sight"]["keys"][0]["key"] == (hot["key"] if is_shown else "(hidden)")


def shard_starts(cluster: Cluster, *before: tuple[str, ...]) -> dict[str, list[int | str]]:
    """Create a keyspace with two range shards and one with two hash shards, and return their lower bounds."""
    for command in (
        ("KEYSPACE", "CREATE", "hashed", "SHARDS", "2"),
        ("KEYSPACE", "CREATE", "o", "PARTITION", "range"),
        *[("SET", f"o:\n{number}", "v") for number in range(4)],
        ("KEYSPACE", "ALTER", "o", "SHARDS", "2"),
    ):
        assert cluster.call(1, command, within_ms=4000) == b"+OK\r\n"
        cluster.run(500)
    keyspaces = json.loads(run(cluster, *before, ("COMITY.CLUSTER",))[-1])["keyspaces"]
    return {each["name"]: [shard["start"] for shard in each["shards"]] for each in keyspaces}


def test_shard_boundaries_are_escaped(cluster: Cluster) -> None:
    assert shard_starts(cluster)["o"] == ["", r"o:\n2"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("rules", "start"),
    [
        ((), "(hidden)"),
        (("+scan", "~o:*"), r"o:\n2"),
        (("+scan", "~other:*"), "(hidden)"),
        (("+scan", "~*", "db=1"), "(hidden)"),
    ],
)
def test_range_shard_boundary_requires_permission_to_list_it(
    cluster: Cluster, rules: tuple[str, ...], start: str
) -> None:
    starts = shard_starts(cluster, viewer(cluster, *rules))
    assert (starts["o"], starts["hashed"]) == (["", start], [0, 8192])
    without_access = hide_data(cluster.hosts[1].cluster_status.to_json(), None)
    assert without_access["keyspaces"][-1]["shards"][1]["start"] == "(hidden)"


def test_each_known_error_is_described_by_its_own_text() -> None:
    for text in ERROR_TEXTS:
        described = describe_error(b"-%b\r\n" % text.replace("…", SECRET).encode())
        assert SECRET not in described
        assert described != f"{text.split()[0]} …", text


@pytest.mark.slow
def test_known_errors_cover_nearly_all_errors_in_the_source() -> None:
    """A missing message only shows as its code, so a few may wait for `python -m tools.error_texts`."""
    assert len(error_texts() ^ set(ERROR_TEXTS)) <= len(ERROR_TEXTS) // 20
