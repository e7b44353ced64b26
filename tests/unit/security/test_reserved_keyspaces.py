"""Redis's commands neither read nor change an etcd store, for any user and on any path.

The commands come from the command table and their arguments from their syntax, so new ones are covered.
"""

import pytest
from tests.support.etcd_stores import JOBS, KEY, NAME, VALUE, contents, create_store, logged_in
from tests.support.generated_commands import every_command
from tests.support.memory_client import OK, Client, started

from comity.keyspaces.stores import fronts_key

WORDS = {
    "key": [KEY, KEY, "own"],
    "name": ["etcd"],
    "keyspace": ["etcd"],
    "prefix": ["etcd:"],
    "cursor": ["0"],
    "numkeys": ["1"],
    "protover": ["3"],
    "pattern": ["*", "etcd:*", "\\etcd:*", "e*"],
    "section": ["everything"],
    "": ["0", "1", "100", KEY, "etcd:", "etcd;"],
}
CALL = "return redis.call(unpack(ARGV))"
WAYS = {
    "directly": lambda words: [words],
    "in MULTI": lambda words: [("MULTI",), words, ("EXEC",)],
    "in a script": lambda words: [("EVAL", CALL, "0", *words)],
    "in the store's script": lambda words: [("EVAL", CALL, "1", KEY, *words)],
    "once": lambda words: [("CLIENT", "ONCE", " ".join(words)[:128], "1", *words)],
    "from database 1": lambda words: [("SELECT", "1"), ("SET", KEY, "v"), words],
}
STOPS_THE_TEST = (
    *("CLIENT KILL", "CLIENT PAUSE", "ACL SETUSER", "ACL DELUSER", "SHUTDOWN"),
    *("COMITY.WRITES BLOCK", "COMITY.WRITES CLAIM"),
)
"""An administrator would keep the other commands from running with these."""
REFUSAL = "NOPERM the keyspace 'etcd' holds an etcd store"


def cluster_with_store(nodes=1, **options):
    admin = Client(started(nodes))
    create_store(admin, **options)
    return admin


def harm(admin, rules, way):
    """Return the commands that show a part of the store or list its key, and whether it has changed."""
    cluster, before, sent = admin.cluster, contents(admin), {}
    logged_in(admin, "user", rules)
    for entry, words in every_command(WORDS, 4):
        if not entry.title.startswith(("REV.", "KEYSPACE DROP", *STOPS_THE_TEST)):
            connection = cluster.connect(1)
            cluster.send(1, connection, ("AUTH", "user", "pw"), *WAYS[way](words))
            sent[connection] = entry.title
    cluster.run(3000)
    shown = set()
    for connection, title in sent.items():
        received = cluster.received(1, connection)
        is_listing = title in ("KEYS", "SCAN", "RANDOMKEY", "COMITY.RANGE") and way != "from database 1"
        is_listed = is_listing and f"\r\n{KEY}\r\n".encode() in received
        if is_listed or NAME.encode() in received or VALUE.encode() in received:
            shown.add(title)
    return shown, contents(admin) != before


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("rules", ["~* &* +@all", JOBS])
def test_no_command_shows_or_changes_a_store(rules, way):
    assert harm(cluster_with_store(), rules, way) == (set(), False)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["directly", "in MULTI", "in a script"])
def test_the_same_commands_harm_a_store_that_is_not_reserved(way):
    admin = cluster_with_store(is_reserved=False)
    assert harm(admin, JOBS, way)[1]


@pytest.fixture(scope="module")
def admin():
    admin = cluster_with_store(3)
    assert admin.pipeline("SET own v", "KEYSPACE CREATE app", "SET app:k v") == [OK] * 3
    return admin


@pytest.mark.parametrize("node", [1, 2, 3])
def test_listings_and_counts_leave_the_store_out(admin, node):
    client = Client(admin.cluster, node)
    for keys in (
        client("KEYS *"),
        client("SCAN 0 COUNT 100")[1],
        client(["EVAL", CALL, 1, KEY, "KEYS", "*"]),
    ):
        assert sorted(keys) == [b"app:k", b"own"]
    assert client("DBSIZE") == client.pipeline("MULTI", "DBSIZE", "EXEC")[2][0] == 2
    assert b"db0:keys=2," in client("INFO keyspace")


@pytest.mark.parametrize(
    "command", [f"DEL own {KEY}", "SET etcd:other v", "KEYS etcd:*", f"COMITY.AT linearizable TYPE {KEY}"]
)
def test_command_that_names_the_keyspace_is_told_why_it_failed(admin, command):
    assert admin(command).startswith(REFUSAL)


@pytest.mark.parametrize(
    ("rules", "reads", "writes"),
    [
        (JOBS, False, False),
        ("~e* +@revmap +eval", False, False),
        ("~etcd:map +@revmap +eval", True, True),
        ("~etcd:* +@revmap +eval", True, True),
        ("%R~etcd:map +@revmap +eval", True, False),
        (f"{JOBS} (~etcd:map +rev.range)", True, False),
        ("~* +@revmap +eval +acl|setuser", True, True),
        ("~own +@all", False, False),
    ],
)
def test_rev_commands_need_an_administrator_or_a_rule_that_names_the_keyspace(admin, rules, reads, writes):
    client = logged_in(admin, "user", rules, node=2)
    for command, is_allowed in ((f"REV.RANGE {KEY} {NAME}", reads), (f"REV.PUT {KEY} other v", writes)):
        for _ in range(2):  # The second decision may come from a cache.
            assert isinstance(client(command), list) == is_allowed
            assert isinstance(client(["EVAL", CALL, 0, *command.split()]), list) == is_allowed


def test_only_a_user_of_the_store_may_change_the_list_of_fronts(admin):
    command = ["HSETEX", fronts_key("etcd"), "EX", 1, "FIELDS", 1, "url", "name"]
    assert logged_in(admin, "user", JOBS)(command).startswith(REFUSAL)
    assert logged_in(admin, "user", "~etcd:* +hsetex")(command) == 1


def test_copying_connection_reaches_only_the_stores_of_its_user(admin):
    jobs, tool = logged_in(admin, "user", JOBS), Client(admin.cluster)
    assert jobs("REV.COPYING") == tool("REV.COPYING") == OK
    assert jobs(f"DUMP {KEY}").startswith(REFUSAL)
    assert VALUE.encode() in tool(f"DUMP {KEY}")
    assert tool("KEYS etcd:*") == [KEY.encode()]
    assert tool.pipeline("RESET", f"DUMP {KEY}")[1].startswith(REFUSAL)


@pytest.mark.parametrize(("rules", "is_shown"), [("", False), ("(%R~etcd:map +rev.range)", True)])
def test_observers_see_the_store_only_if_they_may_read_it(rules, is_shown):
    admin = cluster_with_store()
    settings = "slowlog-log-slower-than 0 notify-keyspace-events KEA"
    assert admin(f"CONFIG SET {settings}") == OK
    rules = f"{JOBS} +monitor +slowlog {rules}"
    commands = ("MONITOR", "PSUBSCRIBE *", "CLIENT TRACKING ON BCAST", "SLOWLOG GET 100")
    assert admin(f"ACL SETUSER user on >pw {rules}") == OK
    clients = [Client(admin.cluster) for _ in commands]
    for client, command in zip(clients[:-1], commands, strict=False):
        client.pipeline("HELLO 3 AUTH user pw", command)
    admin.pipeline(f"REV.PUT {KEY} {NAME} {VALUE}", "SET visible v")
    clients[-1].send("AUTH user pw", commands[-1])
    admin.cluster.run(500)
    for client, command in zip(clients, commands, strict=True):
        received = admin.cluster.received(1, client.connection)
        assert b"visible" in received, command
        assert (KEY.encode() in received or VALUE.encode() in received) == is_shown, command


@pytest.mark.parametrize(
    "command",
    [
        "CONFIG SET etcd:comity-spared-from all",
        "CONFIG RESET 0 etcd:comity-spared-from",
        "KEYSPACE DROP etcd KEEP",
    ],
)
def test_reservation_does_not_end_by_the_way(admin, command):
    assert "holds an etcd store" in admin(command)
    assert admin(f"DEL {KEY}").startswith(REFUSAL)


@pytest.mark.parametrize(
    ("rule", "may"), [("", False), ("(%R~etcd:* +@revmap)", False), ("+acl|setuser", True)]
)
def test_only_a_user_who_may_replace_the_store_can_end_its_reservation(rule, may):
    admin = cluster_with_store()
    words = ["ACL", "SETUSER", "user", "on", ">pw", *JOBS.split(), "+config", *filter(None, [rule])]
    assert admin(words) == OK
    replies = Client(admin.cluster).pipeline(
        "AUTH user pw", "REV.COPYING", "CONFIG SET etcd:comity-spared-from all"
    )
    assert [each == OK for each in replies] == [True, True, may]


def test_store_is_not_evicted():
    admin = cluster_with_store()
    before = contents(admin)
    assert admin("CONFIG SET etcd:maxmemory 1 etcd:maxmemory-policy allkeys-random") == OK
    assert admin(f"REV.PUT {KEY} other v").startswith("OOM")
    admin.cluster.run(3000)
    assert contents(admin) == before


def test_block_for_a_cutover_to_redis_leaves_the_store_writable():
    admin, put = cluster_with_store(3), f"CLIENT ONCE front %d REV.PUT {KEY} a v"
    assert admin("COMITY.WRITES BLOCKREDIS") == OK
    for node in (1, 2, 3):
        client = Client(admin.cluster, node)
        assert client(put % node) == [2 + node]
        assert client("SET k v").startswith("READONLY")
        assert client(["MSET", fronts_key("etcd"), "v", "k", "v"]).startswith("READONLY")
    assert admin.pipeline("COMITY.WRITES BLOCK", "COMITY.WRITES BLOCKREDIS") == [OK, OK]
    assert admin(put % 4).startswith("READONLY")


def test_keyspace_with_an_applications_keys_is_not_reserved():
    admin = Client(started(1))
    assert admin.pipeline("SET etcd:own v", "KEYSPACE CREATE etcd SPAREDFROM all") == [OK, OK]
    assert "holds other keys" in admin("KEYSPACE RESERVE etcd")
    assert admin("RENAME etcd:own own") == OK
    admin.cluster.run(100)
    assert admin("KEYSPACE RESERVE etcd") == OK


def test_front_that_starts_beside_another_is_told_to_try_again():
    admin = Client(started(3))
    other, replies = Client(admin.cluster), set()
    admin.send("KEYSPACE CREATE etcd SPAREDFROM all")
    while OK not in replies:
        replies.add(other("KEYSPACE RESERVE etcd"))
    assert {each.split()[0] for each in replies} == {"TRYAGAIN", OK}


def test_dropped_store_frees_its_prefix():
    admin = cluster_with_store()
    assert admin("KEYSPACE DROP etcd DELETE", 10_000) == OK
    assert admin.pipeline(f"SET {KEY} v", "KEYS *") == [OK, [KEY.encode()]]
