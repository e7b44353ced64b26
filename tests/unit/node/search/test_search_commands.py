"""The FT.* commands: definitions, rejections and permissions."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.searching import (
    CREATE,
    UNKNOWN,
    UNKNOWN_TO_DROP,
    cluster_with_index,
    found,
    indexed_groups,
    keys,
    write_documents,
)

from comity.keyspaces import indexes
from comity.node.clients.pacing import SLICE_NS
from comity.node.search import steps
from comity.node.search.steps import LONG_QUERY_BYTES
from comity.store.search.unsupported import UNSUPPORTED_COMMANDS


def info(client, name="i"):
    reply = client(f"FT.INFO {name}")
    return dict(zip(reply[::2], reply[1::2], strict=True))


def test_index_is_created_and_dropped_at_every_node_once_acknowledged():
    cluster = started(3)
    clients = [Client(cluster, node) for node in (1, 2, 3)]
    write_documents(clients[0], range(3))
    for writer, reader in zip(clients, clients[1:] + clients[:1], strict=True):
        assert (found(reader), reader("FT.DROPINDEX i")) == (UNKNOWN, UNKNOWN_TO_DROP)
        assert reader("FT.INFO i") == "Unknown index name"
        assert writer(CREATE) == OK
        assert (reader("FT._LIST"), found(reader)) == ([b"i"], keys(range(3)))
        assert reader(CREATE) == "Index already exists"
        assert writer("FT.DROPINDEX i") == OK
        assert reader("FT._LIST") == []
    assert (indexed_groups(cluster), clients[0]("DBSIZE")) == ([], 3)


@pytest.mark.slow
def test_exactly_one_of_the_clients_that_create_or_drop_an_index_at_once_succeeds():
    cluster = started(3)
    clients = [Client(cluster, node) for node in (1, 2, 2, 3)]
    for command, error in [(CREATE, "Index already exists"), ("FT.DROPINDEX i", UNKNOWN_TO_DROP)]:
        for client in clients:
            client.send(command)
        assert sorted([client.receive()[0] for client in clients], key=str) == [error] * 3 + [OK]


def test_search_keeps_its_place_in_a_pipeline():
    _, client = cluster_with_index(nodes=1)
    search = "FT.SEARCH i * RETURN 1 n"
    replies = client.pipeline("HSET o:1 n 1", search, "HSET o:1 n 2", search, "DEL o:1", search)
    assert replies == [1, [1, b"o:1", [b"n", b"1"]], 0, [1, b"o:1", [b"n", b"2"]], 1, [0]]


@pytest.mark.slow
def test_deep_pages_and_counts_of_several_shards_are_merged():
    _, client = cluster_with_index("KEYSPACE CREATE o SHARDS 10", nodes=1, documents=300)
    reply = client("FT.SEARCH i @t:{t1} SORTBY n DESC LIMIT 140 2 RETURN 1 n")
    assert reply == [150, b"o:19", [b"n", b"19"], b"o:17", [b"n", b"17"]]
    assert int(info(client)[b"num_docs"]) == 300
    client("HELLO 3")
    assert client("FT.SEARCH i * LIMIT 0 0")[b"total_results"] == 300


def test_each_database_has_its_own_indexes_and_swapdb_exchanges_them():
    cluster, client = cluster_with_index(nodes=1, documents=2)
    other = Client(cluster, database=1)
    assert (other("FT._LIST"), found(other)) == ([], UNKNOWN)
    assert other(CREATE) == other("FT.CREATE j SCHEMA n NUMERIC") == OK
    write_documents(other, [5])
    assert client("SWAPDB 0 1") == OK
    assert (client("FT._LIST"), found(client)) == ([b"i", b"j"], ["o:5"])
    assert (other("FT._LIST"), found(other)) == ([b"i"], keys(range(2)))


@pytest.mark.slow
def test_dropping_the_keyspace_of_a_database_drops_its_indexes():
    cluster = started(1)
    client = Client(cluster, database=1)
    assert client(CREATE) == client("KEYSPACE DROP :db1 DELETE") == OK
    assert client("FT._LIST") == []


@pytest.mark.slow
def test_number_and_size_of_indexes_are_limited(monkeypatch):
    client = Client(started(1))
    creations = [f"FT.CREATE i{number} PREFIX 1 p{number} SCHEMA n NUMERIC" for number in range(66)]
    monkeypatch.setattr(indexes, "MAX_INDEXES", 65)
    *accepted, last = client.pipeline(*creations)
    assert accepted == [OK] * 65
    assert "limit of 65 indexes" in last
    assert client("FT.DROPINDEX i0") == OK
    monkeypatch.setattr(indexes, "MAX_TOTAL_BYTES", 1000)
    assert "1,000 bytes in total" in client(CREATE)


def test_unsupported_commands_and_transactions_are_rejected_by_name():
    _, client = cluster_with_index(nodes=1)
    for name in UNSUPPORTED_COMMANDS:
        assert client([name.lower(), "i"]).startswith(f"ERR {name.decode()} is not supported; ")
    replies = client.pipeline("MULTI", "FT.SEARCH i *", "EXEC")
    assert replies[1].startswith("ERR FT.SEARCH is not supported in a transaction")
    assert replies[2].startswith("EXECABORT")
    assert "not allowed from script" in client(["EVAL", "return redis.call('FT.SEARCH', 'i', '*')", 0])
    assert client("FT.DROPINDEX i KEEP") == "ERR syntax error"
    assert client("COMITY.AT eventual FT.DROPINDEX i").startswith("ERR COMITY.AT requires")
    assert client("COMITY.DELETEDOCS x").startswith("ERR unknown command")


@pytest.mark.slow
def test_index_and_unsupported_mode_exclude_each_other():
    _, client = cluster_with_index("KEYSPACE CREATE g REPLICATION gossip", "KEYSPACE CREATE o", nodes=1)
    for prefix in ("", "PREFIX 1 g", "PREFIX 2 x g:1"):
        assert "not supported in keyspace 'g' (gossip)" in client(f"FT.CREATE j {prefix} SCHEMA n NUMERIC")
    assert client("FT.CREATE j PREFIX 2 gg p SCHEMA n NUMERIC") == OK
    assert "'o' (paxos): the prefixes of index 'i'" in client("KEYSPACE ALTER o REPLICATION paxos")
    assert "'pq' (quorum): the prefixes of index 'j'" in client("KEYSPACE CREATE pq REPLICATION quorum")
    assert client("KEYSPACE CREATE q REPLICATION quorum") == OK


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "expected"),
    [("o:", ["o"] * 3), ("o:{a}", ["o"]), ("o", ["default", "o", "o", "o"]), ("x", ["default"])],
)
def test_only_shards_that_can_have_its_keys_get_an_index(prefix, expected):
    create = f"FT.CREATE i PREFIX 1 {prefix} SCHEMA n NUMERIC"
    cluster, client = cluster_with_index(
        "KEYSPACE CREATE o SHARDS 3", "KEYSPACE CREATE p", nodes=1, create=create
    )
    write_documents(client, range(5), prefix)
    assert (found(client), indexed_groups(cluster)) == (keys(range(5), prefix), expected)


def test_keyspace_of_the_startup_configuration_is_indexed():
    create = "FT.CREATE i SCHEMA n NUMERIC"
    cluster, client = cluster_with_index(nodes=1, keyspaces=("default", "o"), documents=2, create=create)
    write_documents(client, [2], "x")
    assert (found(client), indexed_groups(cluster)) == (["o:0", "o:1", "x2"], ["default", "o"])


def logged_in(cluster, rules, database=0):
    assert Client(cluster)(["ACL", "SETUSER", "u", "reset", "on", "nopass", *rules]) == OK
    client = Client(cluster, database=database)
    assert client("AUTH u any") == OK
    return client


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("rules", "may_read", "may_delete"),
    [
        (["+@search", "~o:*", "~p*"], True, True),
        (["+@search", "%R~*"], True, False),
        (["+@search", "%W~*"], False, False),
        (["+@search", "~o:*"], False, False),
        (["+@search", "~o:?*", "~p:*"], False, False),
        (["+@all", "-@search", "~*"], False, False),
        (["+@search", "~*", "db=1"], False, False),
        (["+@search", "(+get ~*)"], False, False),
        (["(+@search ~o:*)", "(+@search ~p:*)"], False, False),
        (["+get", "(+@search ~o:* ~p:*)"], True, True),
    ],
)
def test_one_selector_must_cover_every_prefix_of_the_index(rules, may_read, may_delete):
    schema = "PREFIX 2 o: p: SCHEMA n NUMERIC"
    cluster, _ = cluster_with_index(nodes=1, documents=1, create=f"FT.CREATE i {schema}")
    client = logged_in(cluster, rules)
    commands = ["FT.SEARCH i *", "FT.INFO i", f"FT.CREATE j {schema}", "FT.DROPINDEX j", "FT.DROPINDEX i DD"]
    if not may_read:
        commands[3] = "FT.DROPINDEX i"
    dry_runs = Client(cluster).pipeline(*[f"ACL DRYRUN u {commands[at]}" for at in (0, 1, 2, 4)])
    assert [reply == OK for reply in dry_runs] == [may_read] * 3 + [may_delete]
    replies = client.pipeline(*commands)
    denials = [reply for reply in replies if isinstance(reply, str)]
    assert [reply not in denials for reply in replies] == [may_read] * 4 + [may_delete]
    assert all(reply.startswith("NOPERM") and "o:" not in reply for reply in denials)


def test_write_block_rejects_changes_of_indexes_but_not_searches():
    _, client = cluster_with_index(nodes=1, documents=1)
    assert client("COMITY.WRITES BLOCK") == OK
    for command in ("FT.CREATE j SCHEMA n NUMERIC", "FT.DROPINDEX i", "FT.DROPINDEX i DD"):
        assert client(command).startswith("READONLY")
    assert (found(client), client("FT._LIST")) == (["o:0"], [b"i"])


def test_client_pause_for_writes_holds_changes_of_indexes_but_not_searches():
    cluster, client = cluster_with_index(nodes=1, documents=1)
    dropper = Client(cluster)
    assert client("CLIENT PAUSE 5000 WRITE") == OK
    assert dropper.pipeline("FT.DROPINDEX i DD", within_ms=50) == []
    assert (found(client), client("CLIENT UNPAUSE"), dropper.receive()) == (["o:0"], OK, [OK])


@pytest.mark.parametrize(("parse_ns", "most_at_once"), [(0, 4), (SLICE_NS, 1)])
def test_queries_of_several_clients_are_parsed_for_one_slice_at_a_time(monkeypatch, parse_ns, most_at_once):
    cluster, _ = cluster_with_index(nodes=1, documents=2)
    counts, parse = [0], steps.parse_search
    host = cluster.hosts[1]

    def counted_parse(*arguments):
        counts[-1] += 1
        return parse(*arguments)

    monkeypatch.setattr(steps, "parse_search", counted_parse)
    host.context.timeout_extension.read_clock_ns = lambda: cluster.now_ns + parse_ns * sum(counts)
    cluster.turned = lambda *_: counts.append(0)
    clients = [Client(cluster) for _ in range(4)]
    for client in clients:
        host.client_input.on_data(client.connection, b"FT.SEARCH i @t:{t1} NOCONTENT\r\n")
    cluster.turn(1)
    assert [client.receive() for client in clients] == [[[1, b"o:1"]]] * len(clients)
    assert (sum(counts), max(counts)) == (len(clients), most_at_once)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "reply"), [("FT.SEARCH", [1, b"o:1"]), ("FT.AGGREGATE", [1, []])])
def test_long_query_is_parsed_by_a_long_task_with_checkpoints(name, reply):
    cluster, client = cluster_with_index(nodes=1, documents=2)
    checkpoints = []

    def count_checkpoints(_, turn):
        for number, task in turn.tasks:
            checkpoints.append(0)
            task.run(lambda *_: checkpoints.append(checkpoints.pop() + 1))
            cluster.hosts[1].on_task_done(number)
        turn.tasks = ()

    cluster.turned = count_checkpoints
    query, options = "@t:{t1" + "|x" * (LONG_QUERY_BYTES // 2), ["NOCONTENT"] * (name == "FT.SEARCH")
    assert client([name, "i", query + "}", *options]) == reply
    assert len(checkpoints) == 2  # At the coordinator, and in the shard.
    assert min(checkpoints) >= 8
    assert client([name, "i", query, *options]).startswith("Syntax error")
