"""FT.AGGREGATE and its cursors. The expected replies are those of RediSearch 2.10."""

import random
import struct

import pytest
from tests.support.memory_client import OK, Client
from tests.support.searching import CREATE, cluster_with_index, keys

from comity.node.runtime.request_memory import Use
from comity.node.search import aggregation, cursors, runner
from comity.store.search import effort, selection
from comity.store.search.aggregation import budget, feed

NOT_FOUND = "Cursor not found"
OPEN = "FT.AGGREGATE i * LOAD 1 __key WITHCURSOR COUNT 3"
SCHEMA = "t TEXT SORTABLE g TAG n NUMERIC m NUMERIC v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(feed, "FIRST_ROWS", 1)
    monkeypatch.setattr(feed, "MAX_ROWS", 4)
    monkeypatch.setattr(budget, "SLICE_WORK", 16)


@pytest.fixture(scope="module", params=[1, 4])
def shop(request):
    setup, create = f"KEYSPACE CREATE o SHARDS {request.param}", f"FT.CREATE i PREFIX 1 o: SCHEMA {SCHEMA}"
    _, client = cluster_with_index(setup, nodes=1, create=create)
    for at, fields in enumerate(["t Fox g a,b n 1.50 m 3", "t owl g b n 10", "t fox g b n 2 m 6", "g c n 4"]):
        client(["HSET", f"o:{at}", *fields.split(), "v", struct.pack("<f", 3 - at)])
    return client


def text_of(reply):
    if isinstance(reply, list):
        return f"({' '.join(map(text_of, reply))})"
    return reply.decode() if isinstance(reply, bytes) else str(reply)


def read_all(client, first):
    rows, number = first[0][1:], first[1]
    while number:
        page, number = client(f"FT.CURSOR READ i {number}")
        rows += page[1:]
    return [row[1].decode() for row in rows]


REPLIES = {
    "LOAD 4 __key @n AS x LIMIT 0 2": "1 (__key o:0 x 1.5) (__key o:1 x 10)",
    "LOAD * GROUPBY 1 @n SORTBY 1 @n": "4 (n 1.50) (n 10) (n 2) (n 4)",
    "SCORER TFIDF LIMIT 0 0": "4",
    "SORTBY 3 @t @n DESC": "4 (t fox n 2) (t fox n 1.5) (t owl n 10) (n 4)",
    "SORTBY 1 @t MAX 1 LOAD 1 t": "4 (t Fox)",
    "SORTBY 1 @n FILTER @n>2 LIMIT 1 2": "4 (n 4)",
    "GROUPBY 1 @t REDUCE SUM 1 n AS s": "3 (t fox s 3.5) (t owl s 10) (t None s 4)",
    "LOAD * APPLY split(@g) AS g GROUPBY 1 @g REDUCE COUNT 0 AS c": "3 (g a c 1) (g b c 3) (g c c 1)",
    "GROUPBY 0 REDUCE AVG 1 @m": "1 (__generated_aliasavgm 2.25)",
    "GROUPBY 0 REDUCE MIN 1 t AS a REDUCE MAX 1 n AS b": "1 (a 0 b 10)",
    "GROUPBY 0 REDUCE STDDEV 1 m AS a REDUCE QUANTILE 2 n 0.5 AS b": "1 (a 2.12132034356 b 2)",
    "GROUPBY 0 REDUCE TOLIST 1 t AS a REDUCE COUNT_DISTINCT 1 g AS b": "1 (a (fox owl) b 3)",
    "GROUPBY 0 REDUCE FIRST_VALUE 4 t BY n DESC AS a REDUCE RANDOM_SAMPLE 2 m 5 AS b": "1 (a owl b (3 6))",
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("words", REPLIES)
def test_reply_is_that_of_redis_on_any_number_of_shards(shop, words):
    assert text_of(shop(f"FT.AGGREGATE i * {words}")) == f"({REPLIES[words]})"


def test_vector_queries_yield_their_distances(shop):
    options = ["PARAMS", 2, "v", bytes(4), "DIALECT", 2]
    assert text_of(shop(["FT.AGGREGATE", "i", "*=>[KNN 2 @v $v AS d]", *options])) == "(1 (d 0) (d 1))"
    query = "@v:[VECTOR_RANGE 5 $v]=>{$YIELD_DISTANCE_AS: d}"
    reply = shop(
        ["FT.AGGREGATE", "i", query, "GROUPBY", 1, "@g", "REDUCE", "AVG", 1, "d", "AS", "d", *options]
    )
    assert text_of(reply) == "(2 (g b d 2.5) (g c d 0))"


@pytest.mark.parametrize("query", ["fox|owl", "(~@t:fox)=>[KNN 3 @v $v]"])
def test_added_scores_are_those_of_a_search(shop, query):
    words = ["i", query, "SCORER", "BM25STD", "PARAMS", 2, "v", bytes(4), "DIALECT", 2]
    hits = shop(["FT.SEARCH", *words, "WITHSCORES", "NOCONTENT"])
    rows = shop(["FT.AGGREGATE", *words, "ADDSCORES", "LOAD", 1, "__key"])[1:]
    expected = dict(zip(hits[1::2], map(float, hits[2::2]), strict=True))
    assert {row[-1]: float(row[-3]) for row in rows} == pytest.approx(expected)
    assert len(set(expected.values())) == 2


def test_scored_cursor_returns_a_document_with_a_word_that_is_newer_than_it():
    _, client = cluster_with_index(nodes=1, documents=8, create="FT.CREATE i SCHEMA t TEXT")
    _, number = client("FT.AGGREGATE i t0|new* ADDSCORES LOAD 1 __key WITHCURSOR COUNT 1")
    assert client("HSET o:9 t newer") == 1
    assert client(f"FT.CURSOR READ i {number} COUNT 9")[0][-1][-1] == b"o:9"


def test_json_values_are_typed_and_dialect_3_shows_all_matches():
    _, client = cluster_with_index(nodes=1, create="FT.CREATE i ON JSON SCHEMA $.n[*] AS n NUMERIC")
    assert client('JSON.SET k $ {"n":[1,2],"z":null}') == OK
    command = "FT.AGGREGATE i * LOAD 2 n $.z APPLY @n+1 AS x DIALECT "
    assert text_of(client(command + "2")) == "(1 (n 1 $.z None x 2))"
    assert text_of(client(command + "3")) == "(1 (n [1,2] $.z [null] x 2))"


@pytest.mark.slow
@pytest.mark.ci_cases("4")
def test_fuzzed_command_gets_no_internal_error(shop):
    rng, pool = random.Random(1), [*" ".join(REPLIES).split(), "", "-1", "$", "WITHCURSOR", str(2**63 - 1)]
    for _ in range(300):
        words = " ".join(rng.sample(list(REPLIES), rng.randint(1, 2))).split()
        words[rng.randrange(len(words))] = rng.choice(pool)
        assert "internal" not in str(shop(["FT.AGGREGATE", "i", "*", *words])).lower(), words


def test_expired_keys_and_fields_are_in_no_row():
    cluster, client = cluster_with_index(nodes=1, documents=3)
    client.pipeline("PEXPIRE o:0 1", "HPEXPIRE o:1 1 FIELDS 1 n")
    cluster.run(2)
    assert client("FT.AGGREGATE i * LOAD 1 n") == [1, [], [b"n", b"2"]]


@pytest.mark.parametrize(("limit", "value"), [("MAX_ROWS", 4), ("MAX_BUFFERED_BYTES", 250)])
def test_later_batches_do_not_test_every_match_again(limit, value, monkeypatch):
    _, client = cluster_with_index(nodes=1, create="FT.CREATE i SCHEMA t TEXT")
    client.pipeline(*(["HSET", key, "t", "red bike"] for key in keys(range(80))))
    tested = []
    monkeypatch.setattr(feed, "MAX_ROWS", 1000)
    monkeypatch.setattr(feed, limit, value)
    monkeypatch.setattr(selection, "matches", lambda *args: not tested.append(args))
    assert client(["FT.AGGREGATE", "i", '"red bike"', "LIMIT", 0, 0]) == [80]
    assert 80 <= len(tested) < 3 * 80


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))])
def test_rows_are_the_hits_of_a_search_however_the_matches_are_spread(seed):
    rng, setup = random.Random(seed), f"KEYSPACE CREATE o SHARDS {1 + seed % 2}"
    cluster, client = cluster_with_index(
        setup, nodes=1, create="FT.CREATE i ANALYSIS plain SCHEMA t TEXT n NUMERIC"
    )
    writes, expiries, text = [], [], "red bike"
    for key in keys(range(100, 180)):
        text = rng.choice([*[text] * 9, "red bike", "bike red", "bell"])
        writes.append(["HSET", key, "t", text, "n", rng.choice("1234x")])
        expiries += rng.choice([[], [], [f"PEXPIRE {key} 1"], [f"HPEXPIRE {key} 1 FIELDS 1 n"]])
    client.pipeline(*writes, *expiries)
    cluster.run(2)
    for query in ('"red bike"', '-"red bike"', "-bell", "bi* -@n:[1 2]", "bell|@n:[3 4]", "red", "*"):
        rows = client(["FT.AGGREGATE", "i", query, "LOAD", 1, "__key"])[1:]
        assert [row[1] for row in rows] == client(["FT.SEARCH", "i", query, "NOCONTENT", "LIMIT", 0, 99])[1:]


def test_concurrent_aggregations_take_turns_in_slices(monkeypatch):
    slices, run_slice, on_timer = [0], aggregation.Aggregation._run_slice, runner.Runner._on_timer

    def count(*args):
        slices[-1] += 1
        return run_slice(*args)

    monkeypatch.setattr(aggregation.Aggregation, "_run_slice", count)
    monkeypatch.setattr(runner.Runner, "_on_timer", lambda self: (slices.append(0), on_timer(self)))
    monkeypatch.setattr(feed, "FIRST_ROWS", 100)
    cluster, _ = cluster_with_index(nodes=1, documents=30)
    clients = [Client(cluster) for _ in range(10)]
    for client in clients:
        client.send("FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 n AS s")
    assert [client.receive() for client in clients] == [[[1, [b"s", b"435"]]]] * 10
    assert max(slices) == runner.MAX_SLICES_PER_TURN
    assert sum(slices) > 100


@pytest.mark.parametrize("is_shared", [False, True])
def test_memory_limits_the_groups_but_not_the_documents(is_shared, monkeypatch):
    cluster, client = cluster_with_index(nodes=1, documents=60)
    if is_shared:
        cluster.hosts[1].context.memory.limit_bytes = 5000
    else:
        monkeypatch.setattr(budget, "MAX_HELD_BYTES", 5000)
    for words in ("GROUPBY 1 @n", "SORTBY 1 @n MAX 60", "GROUPBY 0 REDUCE TOLIST 1 n"):
        assert "more than 5000 bytes" in client(f"FT.AGGREGATE i * {words}")
    assert text_of(client("FT.AGGREGATE i * GROUPBY 1 @t")) == "(2 (t t0) (t t1))"
    assert text_of(client("FT.AGGREGATE i * SORTBY 2 @n DESC MAX 1")) == "(60 (n 59))"


@pytest.mark.slow
def test_aggregations_take_turns_in_memory_and_only_cursors_get_one_refused(monkeypatch):
    monkeypatch.setattr(aggregation, "MEDIUM_BYTES", 3000)
    cluster, client = cluster_with_index(nodes=1, documents=200)
    memory, large = cluster.hosts[1].context.memory, "FT.AGGREGATE i * GROUPBY 1 @n"
    expected = client(large, 1000)
    cursor = client(f"{large} WITHCURSOR COUNT 1", 1000)[1]
    memory.limit_bytes = memory.limit_bytes - memory.share(Use.REPLIES) + 8000
    assert "try again later" in client(large, 1000)
    assert client("FT.AGGREGATE i * GROUPBY 0 REDUCE COUNT 0 AS c", 1000) == [1, [b"c", b"200"]]
    assert client(f"FT.CURSOR READ i {cursor} COUNT 200")[0][1:] == expected[2:]
    clients = [Client(cluster) for _ in range(3)]
    for each in clients:
        each.send(large)
    assert [each.receive(within_ms=3000) for each in clients] == [[expected]] * 3
    assert memory.share(Use.REPLIES) == memory.limit_bytes


def test_batch_of_costly_rows_ends_before_the_limit_on_a_search(monkeypatch):
    monkeypatch.setattr(feed, "FIRST_ROWS", 100)
    _, client = cluster_with_index(nodes=1, create="FT.CREATE i ON JSON SCHEMA $.n TAG")
    client.pipeline(*(["JSON.SET", key, "$", '{"n":["1"]}'] for key in keys(range(100))))
    assert client("CONFIG SET comity-command-elements 1000") == OK
    reply = client("FT.AGGREGATE i * LOAD 3 $.n[?(@=~'1')] AS n GROUPBY 0 REDUCE SUM 1 n AS s")
    assert reply == [1, [b"s", b"100"]]


@pytest.mark.slow
def test_large_batch_lists_no_more_keys_than_the_limit_on_a_search_allows(monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(effort, "EFFORT_PER_ELEMENT", 3)
    _, client = cluster_with_index(nodes=1, documents=3200)
    assert client("CONFIG SET comity-command-elements 1000") == OK
    assert client("FT.AGGREGATE i * GROUPBY 0 REDUCE COUNT 0 AS c", 5000) == [1, [b"c", b"3200"]]


@pytest.mark.slow
def test_gateway_keeps_a_cursor_on_its_index_when_the_alias_moves():
    setup = "KEYSPACE CREATE o SHARDS 2 REPLICAS 1 NODES 1", "FT.CREATE j PREFIX 1 p: SCHEMA n TAG"
    cluster, admin = cluster_with_index(*setup, documents=9)
    gateway = Client(cluster, 3)
    assert gateway("FT.ALIASADD a i") == gateway("FT.ALTER a SCHEMA ADD g GEO") == OK
    first = gateway(OPEN.replace(" i ", " a "))
    assert admin("FT.ALIASUPDATE a j") == OK
    assert read_all(gateway, first) == keys(range(9))


def test_cursor_serves_only_its_user_while_the_acl_allows_its_index():
    cluster, admin = cluster_with_index("FT.CREATE j PREFIX 1 p: SCHEMA n TAG", nodes=1, documents=8)
    assert admin("ACL SETUSER u on nopass +@search ~o:*") == OK
    one, other = Client(cluster), Client(cluster)
    assert one("AUTH u x") == other("AUTH u x") == OK
    first = one(OPEN)
    assert admin(f"FT.CURSOR READ i {first[1]}") == NOT_FOUND
    assert admin(f"FT.CURSOR DEL i {first[1]}") == "Cursor does not exist"
    assert admin("ACL SETUSER u resetkeys ~p:*") == OK
    for command in (OPEN, f"FT.CURSOR READ i {first[1]}", f"FT.CURSOR READ j {first[1]}"):
        assert other(command).startswith("NOPERM")
    assert admin("ACL SETUSER u ~o:*") == OK
    assert read_all(other, first) == keys(range(8))


@pytest.mark.parametrize("end", ["idle", "deleted", "dropped", "failed"])
def test_cursor_ends_and_frees_its_place(end, monkeypatch):
    monkeypatch.setattr(cursors, "MAX_CURSORS", 1)
    monkeypatch.setattr(cursors, "SWEEP_NS", 10**7)
    cluster, client = cluster_with_index(nodes=1, documents=8)
    _, number = client(f"{OPEN} MAXIDLE {100 if end == 'idle' else 9000} LOAD 2 n t FILTER @n<3||@t<1")
    assert "number of cursors" in client(OPEN)
    if end == "deleted":
        assert client(f"FT.CURSOR DEL i {number}") == OK
    elif end == "dropped":
        assert client("FT.DROPINDEX i") == client(CREATE) == OK
    elif end == "failed":
        assert client(f"FT.CURSOR READ i {number}").startswith("Error converting")
    cluster.run(120)
    assert client(f"FT.CURSOR READ i {number}") == NOT_FOUND
    assert read_all(client, client(OPEN)) == keys(range(8))


def test_read_that_fails_after_taking_rows_ends_its_cursor(monkeypatch):
    _, client = cluster_with_index(nodes=1, documents=9)
    _, number = client(OPEN)
    with monkeypatch.context() as patch:
        patch.setattr(runner, "submit", lambda *_: b"-CLUSTERDOWN\r\n")
        assert client(f"FT.CURSOR READ i {number}") == "CLUSTERDOWN"
    assert client(f"FT.CURSOR READ i {number}") == NOT_FOUND


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "change"),
    [
        ("KEYSPACE CREATE o", "KEYSPACE ALTER o SHARDS 3"),
        ("KEYSPACE CREATE o SHARDS 3 REPLICAS 1", "KEYSPACE ALTER o SHARDS 1"),
        ("SELECT 0", "KEYSPACE CREATE o SHARDS 2"),
    ],
)
def test_cursor_returns_each_key_once_across_a_migration(setup, change):
    cluster, client = cluster_with_index(setup, documents=40)
    during, after = client(OPEN), client(OPEN.replace("*", "@t:{t0|t1}"))
    assert "another node" in Client(cluster, 2)(f"FT.CURSOR READ i {after[1]}")
    (admin := Client(cluster, 2)).send(change)
    assert read_all(client, during) == sorted(keys(range(40)))
    assert admin.receive() == [OK]
    cluster.run(1500)
    assert read_all(client, after) == sorted(keys(range(40)))


@pytest.mark.parametrize("stage", ["GROUPBY 1 @n LIMIT 0 2", "SORTBY 1 @n MAX 60"])
def test_rows_that_are_left_over_are_freed_in_slices(stage, monkeypatch):
    pauses, free = [], budget.Budget.free
    monkeypatch.setattr(budget.Budget, "free", lambda self, _: free(self, lambda: pauses.append(self)))
    cluster, client = cluster_with_index(nodes=1, documents=60)
    if cursor := client(f"FT.AGGREGATE i * {stage} WITHCURSOR COUNT 3")[1]:
        assert client(f"FT.CURSOR DEL i {cursor}") == OK
    cluster.run(5)
    assert len(pauses) >= 3
    assert not pauses[0].is_slow_to_free
