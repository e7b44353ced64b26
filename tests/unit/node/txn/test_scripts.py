"""Lua scripts run atomically and once under concurrent writes, and cannot hang a node."""

import pytest
from tests.support.memory_client import Client, started
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

TRANSFER = """
local from = tonumber(redis.call('GET', KEYS[1]) or 0)
if from < tonumber(ARGV[1]) then return redis.error_reply('POOR not enough') end
redis.call('DECRBY', KEYS[1], ARGV[1])
return redis.call('INCRBY', KEYS[2], ARGV[1])
"""


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    cluster = settled_cluster(Cluster(3))
    assert cluster.call(1, ("CONFIG", "SET", "comity-script-milliseconds", 200)) == b"+OK\r\n"
    return cluster


@pytest.fixture(autouse=True)
def _empty(cluster: Cluster) -> None:
    assert cluster.call(1, ("FLUSHALL",)) == b"+OK\r\n"


def evaluate(cluster: Cluster, text: str, *rest: str | int, node: int = 1) -> bytes:
    return cluster.call(node, ("EVAL", text, *(rest or (0,))), within_ms=500)


def test_libraries_convert_numbers_and_errors_as_in_redis() -> None:
    text = """return {
      tostring((struct.unpack('d', struct.pack('d', ARGV[1])))), redis.call('ECHO', 0.1),
      #cmsgpack.pack(1.5) .. ' ' .. bit.tobit(1.5) .. ' ' .. struct.size('!bi'),
      redis.error_reply('no job').err
    }"""
    assert evaluate(started(1), text, 0, 15) == encode(("15", "0.1", "5 2 8", "no job"))


@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("return {'' .. struct.size('bc5')}", "6"),
        ("return {table.concat({cmsgpack.unpack_limit('AB', 0)}, ' ')}", "65 66"),
        (
            "cjson.encode_sparse_array(true, 1, 1) return {cjson.encode({[3] = 1})}",
            '{"3":1}',
        ),
    ],
)
def test_library_options_take_effect(text: str, reply: str) -> None:
    assert evaluate(started(1), text) == encode((reply,))


def test_script_reads_its_own_writes_and_is_replicated(cluster: Cluster) -> None:
    cluster.call(2, ("SET", "a", 10))
    assert evaluate(cluster, TRANSFER, 2, "a", "b", 7) == b":7\r\n"
    assert evaluate(cluster, TRANSFER, 2, "a", "b", 7) == b"-POOR not enough\r\n"
    cluster.run(20)
    assert {cluster.call(node, ("MGET", "a", "b")) for node in (1, 2, 3)} == {encode(("3", "7"))}


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("return 1.9", b":1\r\n"),
        ("return 'x'", b"$1\r\nx\r\n"),
        ("return true", b":1\r\n"),
        ("return false", b"$-1\r\n"),
        ("return", b"$-1\r\n"),
        ("return {1, 'a', {2}, nil, 3}", b"*3\r\n:1\r\n$1\r\na\r\n*1\r\n:2\r\n"),
        ("return {}", b"*0\r\n"),
        ("return {-1.9, 2^31, -2^40}", b"*3\r\n:-1\r\n:2147483648\r\n:-1099511627776\r\n"),
        ("return {-1.9, '', 'a\\0b', {{}}}", b"*4\r\n:-1\r\n$0\r\n\r\n$3\r\na\0b\r\n*1\r\n*0\r\n"),
        ("return {1, false, true}", b"*3\r\n:1\r\n$-1\r\n:1\r\n"),
        ("return {1, {2, ok='fine'}}", b"*2\r\n:1\r\n+fine\r\n"),
        ("local t = {1, 2, 3, ok='fine'} t[2] = nil return t", b"+fine\r\n"),
        ("return setmetatable({1}, {__index = function() return 2 end})", b"*1\r\n:1\r\n"),
        ("redis.call('SET', 'a', 1.5) return redis.call('MGET', 'b', 'a')", b"*2\r\n$-1\r\n$3\r\n1.5\r\n"),
        ("return #redis.call('MGET', 'a', 'b') + #redis.call('KEYS', '*')", b":2\r\n"),
        ("return redis.call('LPOP', 'a', 2) == false", b":1\r\n"),
        ("return {ok='fine'}", b"+fine\r\n"),
        ("return redis.status_reply('fine')", b"+fine\r\n"),
        ("return redis.call('SET', 'k', 'v')", b"+OK\r\n"),
        ("return redis.call('GET', 'nothing')", b"$-1\r\n"),
        ("return redis.pcall('LPUSH')", b"-ERR Wrong number of args calling command from script"),
        ("return redis.call('LPUSH')", b"-ERR Wrong number of args calling command from script"),
        ("return redis.call()", b"-ERR Please specify at least one argument"),
        ("return redis.call('GET', {})", b"-ERR Command arguments must be strings or integers"),
        ("return redis.call('SUBSCRIBE', 'a')", b"-ERR This Redis command is not allowed from script"),
        ("return redis.call('COMITY.EFFECTS', 'a', 'b')", b"-ERR"),
        (
            "return nothing",
            b"-ERR user_script:1: Script attempted to access nonexistent global variable 'nothing'",
        ),
        ("x = 1", b"-ERR user_script:1: Attempt to modify a readonly table"),
        ("string.rep = 1", b"-ERR user_script:1: Attempt to modify a readonly table"),
        ("return (", b"-ERR Error compiling script"),
        ("return cjson.encode({a={1,2,{b=cjson.null}}})", b'$22\r\n{"a":[1,2,{"b":null}]}\r\n'),
        ('return cjson.decode(\'[1, "\\\\u00e9", {"a": -2e1}]\')[3].a', b":-20\r\n"),
        ("return cjson.decode('[1')", b"-ERR"),
        ("return {cmsgpack.unpack(cmsgpack.pack({1,-200,'x',1.5,{a=true}}))}", None),
        ("return cmsgpack.pack(-2^40)", b"$9\r\n\xd3\xff\xff\xff\0\0\0\0\0\r\n"),
        ("return {bit.band(255, 15), bit.tohex(-1, 4), bit.bnot(0), bit.lshift(1, 31)}", None),
        ("return {struct.unpack('>I2<i4s', struct.pack('>I2<i4s', 258, -2, 'ab'))}", None),
        ("return server == redis", b":1\r\n"),
        ("return redis.sha1hex('')", b"$40\r\nda39a3ee5e6b4b0d3255bfef95601890afd80709\r\n"),
        (
            "return {math.floor(1.5), #KEYS, #ARGV, tostring(1e15)}",
            b"*4\r\n:1\r\n:0\r\n:0\r\n$5\r\n1e+15\r\n",
        ),
    ],
)
def test_script_replies_match_redis(cluster: Cluster, text: str, reply: bytes | None) -> None:
    expected = {
        "cmsg": b"*1\r\n*5\r\n:1\r\n:-200\r\n$1\r\nx\r\n:1\r\n*0\r\n",
        "bit.": b"*4\r\n:15\r\n$4\r\nffff\r\n:-1\r\n:-2147483648\r\n",
        "stru": b"*4\r\n:258\r\n:-2\r\n$2\r\nab\r\n:10\r\n",
    }
    found = evaluate(cluster, text)
    assert found.startswith(expected[text[8:12]] if reply is None else reply), found


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "return string.find('', string.rep('a*', 1000000) .. 'b')",
        "return select('#', unpack({}, -2^31, 2^31-1))",
        "return string.find(string.rep('(', 90000), '%b()')",
        "local s = string.rep('a', 400000) return string.find(s .. s, s .. 'b', 1, true)",
        "return string.find('[a' .. string.rep('a', 250), '%b[a.-.-.-.-.-.-y]')",
        "local s = string.rep('a', 16000000) for i = 1, 300 do s:upper() end",
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local f = coroutine.wrap(function() while true do end end) f()",
        "local function spin() while true do end end xpcall(spin, spin)",
        "return string.rep('x', 1e9)",
        "local t = {} while true do t[#t + 1] = string.rep('x', 1000) .. #t end",
        "return string.find(string.rep('a', 1e5), '.-.-.-.-b')",
        "return string.find(string.rep('a', 30), string.rep('a?', 30) .. string.rep('a', 30))",
        "local t = {} t[1] = t return t",
        "local t = {} t[1] = t t[2] = t return t",
        "return redis.call.__globals__",
        "return setmetatable({}, {__index = function() while true do end end})",
        "error(setmetatable({}, {__index = function() while true do end end}))",
        "rawset(string, 'rep', 1)",
        "error({err='x', source='s', line='abc'})",
        "error({err='x', source='s', line={}})",
        "local s = string.rep('a', 1e6) local t = {} for i = 1, 270 do t[i] = s end "
        "return #struct.pack(string.rep('s', 270), unpack(t))",
        "return string.find(string.rep('a', 6e4), 'a*b')",
        "return struct.size(string.rep('x', 4e6))",
        "return struct.pack('s', {})",
        "local s = string.rep('a', 2^24) local t = {} for i = 1, 120 do t[i] = s end "
        "return redis.call('ECHO', unpack(t))",
        "local s = string.rep('a', 1e6) local t = {} for i = 1, 2e4 do t[i] = s end table.sort(t)",
        "table.insert(redis, 1)",
        "return getmetatable('').__index",
        "redis.call('SETRANGE', 'k', 9e7, 'x') while true do redis.call('APPEND', 'k', 'x') end",
    ],
)
def test_script_cannot_run_forever_or_escape_the_sandbox(cluster: Cluster, text: str) -> None:
    assert evaluate(cluster, text).startswith((b"-", b"$-1", b"*0"))
    assert cluster.call(1, ("PING",)) == b"+PONG\r\n"
    assert evaluate(cluster, "return 1") == b":1\r\n"


@pytest.mark.slow
def test_concurrent_scripts_on_one_key_lose_no_update(cluster: Cluster) -> None:
    text = (
        "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) return redis.call('GET', KEYS[1])"
    )
    clients = [(node, cluster.connect(node)) for node in (1, 2, 3) for _ in range(10)]
    for node, client in clients:
        cluster.send(node, client, ("EVAL", text, 1, "n"), ("INCR", "n"))
    cluster.run(1000)
    assert cluster.call(1, ("GET", "n")) == b"$2\r\n60\r\n"
    replies = [cluster.received(*place) for place in clients]
    assert len({reply.split(b"\r\n")[1] for reply in replies}) == 30


def test_random_and_time_dependent_results_are_the_same_on_all_replicas(cluster: Cluster) -> None:
    cluster.call(1, ("SADD", "s", *range(100)))
    popped = evaluate(cluster, "return redis.call('SPOP', 's', 3)")
    added = evaluate(cluster, "return redis.call('XADD', 't', '*', 'f', 'v')")
    cluster.run(50)
    assert {cluster.call(node, ("SCARD", "s")) for node in (1, 2, 3)} == {b":97\r\n"}
    members = popped.split(b"\r\n")[2::2]
    assert cluster.call(2, ("SMISMEMBER", "s", *members)) == b"*3\r\n:0\r\n:0\r\n:0\r\n"
    assert added in cluster.call(3, ("XRANGE", "t", "-", "+"))


def test_loaded_script_is_callable_by_sha_on_every_node(cluster: Cluster) -> None:
    sha = cluster.call(1, ("SCRIPT", "LOAD", "return ARGV[1]")).split(b"\r\n")[1]
    assert cluster.call(2, ("EVALSHA", sha, 0, "x")) == b"$1\r\nx\r\n"
    assert cluster.call(2, ("EVALSHA", "0" * 40, 0)) == b"-NOSCRIPT No matching script. Please use EVAL.\r\n"
    assert cluster.call(3, ("SCRIPT", "EXISTS", sha, "0" * 40)) == b"*2\r\n:1\r\n:0\r\n"
    assert cluster.call(3, ("EVAL_RO", "return redis.call('SET', 'k', 1)", 0)).startswith(
        b"-ERR Write commands"
    )


def test_script_lists_keys_and_edits_large_values(cluster: Cluster) -> None:
    cluster.call(1, ("RPUSH", "big", *range(1000)), ("SET", "other", 1))
    text = """
    redis.call('SET', 'new', 1) redis.call('DEL', 'other')
    local found = redis.call('KEYS', '*') table.sort(found)
    redis.call('LPOP', 'big') redis.call('RPUSH', 'big', 'last')
    return {found, redis.call('LLEN', 'big'), redis.call('LRANGE', 'big', -1, -1), redis.call('DBSIZE')}
    """
    assert (
        evaluate(cluster, text)
        == b"*4\r\n" + encode(("big", "new")) + b":1000\r\n" + encode(("last",)) + b":2\r\n"
    )
    cluster.run(20)
    assert {cluster.call(node, ("LINDEX", "big", 0)) for node in (1, 2, 3)} == {b"$1\r\n1\r\n"}


def test_transaction_runs_scripts_and_aborts_if_a_watched_key_changed(
    cluster: Cluster,
) -> None:
    client = cluster.connect(1)
    begin = (
        ("MULTI",),
        ("SET", "a", 5),
        ("EVAL", TRANSFER, 2, "a", "b", 2),
        ("GET", "a"),
        ("PING",),
        ("EXEC",),
    )
    cluster.send(1, client, *begin)
    cluster.run(20)
    assert cluster.received(1, client).endswith(b"*4\r\n+OK\r\n:2\r\n$1\r\n3\r\n+PONG\r\n")
    cluster.send(1, client, ("WATCH", "a"))
    cluster.run(20)
    cluster.call(2, ("SET", "a", 100))
    cluster.run(20)
    cluster.send(1, client, *begin)
    cluster.run(20)
    assert cluster.received(1, client).endswith(b"*-1\r\n")
    assert cluster.call(1, ("GET", "a")) == b"$3\r\n100\r\n"


@pytest.mark.slow
def test_script_is_proxied_and_an_undeclared_key_of_another_keyspace_is_fetched(
    cluster: Cluster,
) -> None:
    four = settled_cluster(Cluster(4))
    create = ("KEYSPACE", "CREATE", "q", "REPLICATION", "raft", "REPLICAS", 3)
    assert four.call(1, create, within_ms=5000) == b"+OK\r\n"
    four.run(1000)
    for node in (1, 2, 3, 4):
        text = "return redis.call('INCR', KEYS[1])"
        assert four.call(node, ("EVAL", text, 1, "q:n"), within_ms=500) == b":%d\r\n" % node
    for node in (1, 2, 3, 4):
        text = "return redis.call('INCR', 'other')"
        assert four.call(node, ("EVAL", text, 1, "q:n"), within_ms=500) == b":%d\r\n" % node


def test_multi_key_commands_in_a_script_see_existing_keys(cluster: Cluster) -> None:
    cluster.call(1, ("MSET", "a", 1, "b", 2))
    text = """
    local call = redis.call
    return {call('EXISTS', 'a', 'b'), call('MSETNX', 'a', 9, 'c', 9), call('DEL', 'a', 'b')}
    """
    assert evaluate(cluster, text) == b"*3\r\n:2\r\n:0\r\n:2\r\n"


def test_script_cannot_alter_the_environment_of_later_scripts(cluster: Cluster) -> None:
    for text in (
        "local ok, e = pcall(redis.log, 0/0, 'x') getmetatable(e).__call = function() return 'owned' end",
        "local t = setmetatable({}, {__tostring = function() return 5 end}) return pcall(redis.sha1hex, t)",
    ):
        evaluate(cluster, text)
        assert evaluate(cluster, "return redis.call('SET', 'k', 'v')") == b"+OK\r\n"


@pytest.mark.slow
def test_many_large_scripts_do_not_exhaust_the_script_cache(cluster: Cluster) -> None:
    for number in range(80):
        assert evaluate(cluster, f"return {number} --" + "x" * 1_000_000) == b":%d\r\n" % number
    assert evaluate(cluster, "return 1") == b":1\r\n"


def test_numbers_are_clamped_to_64_bits_and_errors_name_their_line(cluster: Cluster) -> None:
    assert evaluate(cluster, "return {2^63, -1e300, 0/0}") == (
        b"*3\r\n:9223372036854775807\r\n" + b":-9223372036854775808\r\n" * 2
    )
    assert b"on @user_script:2." in evaluate(cluster, "\nlocal x = redis.call('LPUSH')")


def test_script_reply_matches_its_effects_despite_clock_skew() -> None:
    cluster = settled_cluster(Cluster(3))
    leader = cluster.elect()
    node = leader % 3 + 1
    cluster.call(node, ("HSET", "h", "f", "old"), ("HPEXPIRE", "h", 3000, "FIELDS", 1, "f"))
    cluster.run(50)
    cluster.hosts[node].set_time(cluster.now_ns, cluster.wall_ms + 5000)
    assert evaluate(cluster, "return redis.call('HSETNX', 'h', 'f', 'new')", node=node) == b":0\r\n"
    assert cluster.call(node, ("HGET", "h", "f")) == b"$3\r\nold\r\n"


@pytest.mark.slow
def test_killed_script_has_no_effect_and_script_writes_are_limited(
    cluster: Cluster,
) -> None:
    clients = [cluster.connect(1) for _ in range(3)]
    texts = ("redis.call('SET', 'a', 1) while true do end", "return redis.call('EXISTS', 'a')")
    for client, text in zip(clients, (*texts, texts[1]), strict=True):
        cluster.hosts[1].client_input.on_data(client, encode(("EVAL", text, 0)))
    cluster.turn(1)
    cluster.run(200)
    assert [cluster.received(1, client)[:4] for client in clients] == [b"-ERR", b":0\r\n", b":0\r\n"]
    assert cluster.call(1, ("CONFIG", "SET", "client-query-buffer-limit", "16mb")) == b"+OK\r\n"
    cluster.run(50)
    text = "local s = string.rep('x', 5e6) for n = 1, 100 do redis.call('SET', 'k' .. n, s) end"
    assert evaluate(cluster, text).startswith(b"-ERR a script can write at most")
    cluster.run(50)
    assert cluster.call(2, ("DBSIZE",)) == b":0\r\n"


def test_time_differs_between_scripts_and_nodes_and_stands_still_within_a_script(cluster: Cluster) -> None:
    text = "local now = redis.call('TIME') assert(now[2] == redis.call('TIME')[2]) return now"
    seen, began_ms = set(), cluster.wall_ms
    clients = [Client(cluster, node) for node in (1, 2, 3)]
    for client in clients:
        client.send(*[("EVAL", text, 1, "k")] * 20, "TIME", "TIME", "MULTI", "TIME", "EXEC")
    for client in clients:
        *times, _, _, (queued,) = client.receive(25)
        micros = [int(seconds) * 1_000_000 + int(rest) for seconds, rest in (*times, queued)]
        assert micros == sorted(micros)
        assert began_ms <= micros[0] // 1000 <= micros[-1] // 1000 <= cluster.wall_ms
        seen.update(micros)
    assert len(seen) == 3 * 23


@pytest.mark.parametrize(
    ("result", "resp2", "resp3"),
    [
        ("{big_number = '12\\r\\n3'}", b"$5\r\n12  3\r\n", b"(12  3\r\n"),
        ("{{big_number = '7'}}", b"*1\r\n$1\r\n7\r\n", b"*1\r\n(7\r\n"),
        ("{verbatim_string = {format = 'md', string = 'hi'}}", b"$2\r\nhi\r\n", b"=6\r\nmd :hi\r\n"),
        ("{verbatim_string = {format = 'text', string = ''}}", b"$0\r\n\r\n", b"=4\r\ntex:\r\n"),
        ("{verbatim_string = {string = 'hi'}}", b"*0\r\n", b"*0\r\n"),
        ("{big_number = 7}", b"*0\r\n", b"*0\r\n"),
    ],
)
def test_script_returns_big_numbers_and_verbatim_strings(
    cluster: Cluster, result: str, resp2: bytes, resp3: bytes
) -> None:
    assert evaluate(cluster, f"return {result}") == resp2
    client = Client(cluster)
    client("HELLO 3")
    client.send(("EVAL", f"return {result}", 0))
    cluster.run(20)
    assert cluster.received(1, client.connection) == resp3
