"""No command shows a key name or a value to a user who may not read it.

The commands come from the command table and their arguments from their syntax, so new ones are covered.
"""

import json
from collections.abc import Iterator
from itertools import combinations

import pytest
from tests.support.generated_commands import every_command
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

from comity.placement import RANGE, Shards
from comity.placement.slots import slot_of
from comity.security import users
from comity.security.rights import Permissions
from comity.security.visibility import visible_diagnostics, visible_shards
from comity.store.command import Command
from comity.store.command_table import TABLE

NAME, VALUE = "planted-name", "planted-value"
CAPITALS = "PLANTED"
"""A key that looks like an error code."""
KEYS = [f"staff:{NAME}-{number}" for number in range(6)] + [NAME]
TRACE = "0af7651916cd43dd8448eb211c80319c"
SAMPLES = 6
CHANGES_THE_SETUP = (
    "-acl|setuser -acl|deluser -comity.token -config|set -config|seton -config|reset -config|undo "
    "-config|resetstat -keyspace|alter -keyspace|create -keyspace|drop -client|kill -client|pause "
    "-slowlog|reset -flushall -swapdb -comity.writes|block -comity.writes|claim -comity.writes|follow"
)
"""These would grant the user more permissions, or remove what the other commands must not show."""
WORDS = {
    "key": [KEYS[0], NAME, "own:1"],
    "slot": [str(slot_of(NAME.encode()))],
    "name": ["staff"],
    "keyspace": ["staff"],
    "trace": [TRACE],
    "prefix": ["staff:"],
    "cursor": ["0"],
    "numkeys": ["1"],
    "protover": ["3"],
    "pattern": ["*"],
    "parameter": ["*"],
    "section": ["everything"],
    "count": ["100"],
    "channel": ["__keyevent@0__:set"],
    "": ["0", "1", "100", "*", "staff:", "staff;"],
}


def commands() -> Iterator[tuple[Command, tuple[str, ...]]]:
    yield from every_command(WORDS, SAMPLES)
    yield TABLE[b"CLIENT"], ("CLIENT", "TRACKING", "ON", "BCAST")
    yield TABLE[b"EVAL"], ("EVAL", "return redis.call('KEYS', '*')", "0")


def use_the_keys(cluster: Cluster) -> None:
    admin = Client(cluster)
    assert admin(f"COMITY.TRACE 00-{TRACE}-b7ad6b7169203331-01") == OK
    for key in KEYS:
        assert admin(f"SET {key} {VALUE}") == OK
    assert admin(f"LPUSH {NAME} {VALUE}").startswith("WRONGTYPE")
    for word in (NAME, VALUE, CAPITALS):
        assert admin(["EVAL", "return redis.error_reply(KEYS[1] .. ' is locked')", 1, word]).startswith(word)
    Client(cluster).send(f"SUBSCRIBE __keyspace@0__:{NAME}")
    Client(cluster).send(f"BLPOP {NAME}-list 0")
    assert Client(cluster).pipeline("AUTH nobody pw", f"GET {NAME}")[1].startswith("NOPERM")
    host = cluster.hosts[1]
    host.clients.sampler.hot_keys.large_keys[0, NAME.encode()] = 1 << 20, cluster.now_ns
    host.context.log_event("a command failed by a defect", error=KeyError(NAME.encode()))


def planted_cluster(nodes: int, rules: str) -> Cluster:
    cluster = started(nodes, clustered=True)
    admin = Client(cluster)
    for command in (
        "KEYSPACE CREATE staff PARTITION range",
        *[f"SET {key} {VALUE}" for key in KEYS],
        "KEYSPACE ALTER staff SHARDS 3",
        "CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 10000 notify-keyspace-events KEA",
        "ACL SETUSER nobody on >pw +get",
        f"ACL SETUSER reader on >pw &* +@all {CHANGES_THE_SETUP} {rules}",
    ):
        assert admin(command, 10_000) == OK, command
        cluster.run(500 * command.startswith("KEYSPACE"))
    use_the_keys(cluster)
    assert admin("CONFIG SET slowlog-log-slower-than -1 acllog-max-len 10000") == OK
    return cluster


def leaking_commands(cluster: Cluster, *, while_in_use: bool = True) -> set[str]:
    """Send every command on a connection of its own, and return those that received planted data."""
    sent = {}
    for entry, words in commands():
        connection = cluster.connect(1, clustered=words[0] == "CLUSTER")
        cluster.send(1, connection, ("HELLO", "3", "AUTH", "reader", "pw"), words)
        sent[connection] = entry.title, words
    cluster.run(100)
    if while_in_use:
        use_the_keys(cluster)
    cluster.run(100)
    found = set()
    for connection, (title, words) in sent.items():
        received = cluster.received(1, connection)
        knows_name = any(NAME in word for word in words)
        has_value = VALUE.encode() in received or CAPITALS.encode() in received
        if has_value or (NAME.encode() in received and not knows_name):
            found.add(title)
    return found


@pytest.mark.slow
def test_the_search_finds_the_data_for_a_user_who_may_read_it() -> None:
    assert leaking_commands(planted_cluster(1, "%R~*")) >= {
        *("GET", "SCAN", "EVAL", "MONITOR", "SLOWLOG GET", "ACL LOG", "PSUBSCRIBE", "SUBSCRIBE", "CLIENT"),
        *("PUBSUB CHANNELS", "CLUSTER GETKEYSINSLOT", "KEYSPACE INFO"),
        *("COMITY.ROUTES", "COMITY.CLUSTER", "COMITY.EVENTS", "INFO"),
    }


@pytest.mark.slow
@pytest.mark.parametrize("rules", ["~own:*", "~* db=1", "~staff:*:public"])
def test_no_command_reveals_a_foreign_key(rules: str) -> None:
    assert leaking_commands(planted_cluster(1, rules)) == set()


@pytest.mark.slow
def test_no_command_reveals_data_while_permissions_may_be_stale() -> None:
    cluster = planted_cluster(3, "~*")
    cluster.kill(2)
    cluster.kill(3)
    cluster.run(4000)
    assert leaking_commands(cluster, while_in_use=False) == set()


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("rules", "starts", "has_log"),
    [
        ("~staff:*", [b"", KEYS[2].encode(), KEYS[4].encode()], 1),
        ("~staff:a* ~staff:z*", [b"", b"staff:z"], 1),
        ("~staff:*:public", [b""], 0),
    ],
)
def test_routes_keep_the_boundaries_that_a_user_needs(rules: str, starts: list[bytes], has_log: int) -> None:
    _, (_, keyspaces, _) = Client(planted_cluster(1, rules)).pipeline("AUTH reader pw", "COMITY.ROUTES")
    _, _, _, logged, shards = keyspaces[1]
    assert ([shard[0] for shard in shards], logged) == (starts, has_log)


def test_visible_shards_route_every_permitted_key_as_the_real_ones() -> None:
    keys = [b"a", b"aa", b"ab", b"aba", b"abb", b"b", b"ba", b"bb", b"bba"]
    patterns = [b"~" + key + end for key in keys for end in (b"", b"*")]
    maps = [Shards(RANGE, (b"", *starts), (7, 8, 9)) for starts in combinations(keys, 2)]
    for chosen in combinations(patterns, 2):
        rights = Permissions(b"u", users.apply_rules(users.User(), list(chosen)))
        allowed = [key for key in keys if rights.allows_key(key, 0)]
        for shards in maps:
            visible = visible_shards(rights, shards, 0)
            assert visible is not None
            assert set(visible.starts[1:]) <= set(allowed)
            assert [*map(visible.group_of, allowed)] == [*map(shards.group_of, allowed)]


@pytest.mark.parametrize("key", [b"secret", b"it's secret", b"'\"secret\\", b"\xffsecret"])
def test_quoted_keys_are_removed_from_messages(key: bytes) -> None:
    document = {"trouble": [f"key {key!r} differs, as does {key!r}"[:-1], "the job's end"]}
    assert visible_diagnostics(None, document) == {
        "trouble": ["key (hidden) differs, as does (hidden)", "the job's end"]
    }


@pytest.mark.slow
def test_crashed_survivor_knows_the_users_and_shows_its_status_but_no_data() -> None:
    cluster = started(3)
    admin = Client(cluster)
    for command in ("SET k v", "ACL SETUSER ops on >pw ~* +@all", "ACL SETUSER default off"):
        assert admin(command, 8000) == OK
    for node in (1, 2, 3):
        cluster.kill(node)
    cluster.start(3)
    cluster.run(100)
    assert Client(cluster, 3)("COMITY.STATUS").startswith("NOAUTH")
    login, status, _, read = Client(cluster, 3).pipeline(
        "AUTH ops pw", "COMITY.STATUS", "COMITY.CONSISTENCY eventual", "GET k"
    )
    assert login == OK
    assert json.loads(status)["quorum_lost"] == "the quorum is lost: node 3 reaches 1 of 3 voters"
    assert read.startswith("CLUSTERDOWN")
    cluster.start(2)
    cluster.run(3000)
    _, status = parse_replies(cluster.call(3, ("AUTH", "ops", "pw"), ("COMITY.STATUS",)), error=str)
    assert json.loads(status)["quorum_lost"] == ""


def test_node_whose_peers_are_frozen_reports_the_lost_quorum():
    cluster = started(3)
    cluster.cut = {(sender, receiver) for sender in cluster.hosts for receiver in cluster.hosts}
    cluster.run(5000)
    for node in cluster.hosts:
        assert "reaches 1 of 3" in json.loads(Client(cluster, node)("COMITY.STATUS"))["quorum_lost"]
