"""No route of the admin port shows marked text to a user who may not read it.

The commands come from the command table and the routes from the port's own, so new ones are covered.
"""

import base64
import json
import random
from contextlib import suppress
from http.client import HTTPConnection
from urllib.parse import urlencode

import pytest
import redis
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.server.admin.dashboard.pages import pages
from comity.server.admin.routes import ROUTES, WRITE_METHODS
from comity.store.command_table import TABLE
from comity.store.types.previews import element_id

pytestmark = [pytest.mark.slow, pytest.mark.stable_leader]

MARK = "zqmark"
WORDS = [MARK, MARK.upper(), f"staff:{MARK}", f"it's {MARK}", f"{MARK.upper()} 1", f"\xff{MARK}"]
TRACE = "0af7651916cd43dd8448eb211c80319c"
SCRIPTS = [
    "return redis.error_reply(KEYS[1] .. ' is locked')",
    "return {err = KEYS[1]}",
    "error(KEYS[1])",
    "error({err = KEYS[1] .. ' failed'})",
    "return redis.call(KEYS[1])",
    "return redis.call('INCRBY', KEYS[1], KEYS[1])",
    "return _G[KEYS[1]]",
    f"{MARK} is no Lua",
]
USERS = {
    "support": "+comity.cluster +@read +select %R~orders:*",
    "monitor": "+comity.cluster +comity.status +comity.spans +info +ping +slowlog +latency",
    "operator": "+@all ~orders:* &*",
    "other-database": "+@all ~* &* db=1",
}
LONG_ELEMENT = "x" * 2000 + MARK
QUERIES = {
    "/trace": [{"id": TRACE}],
    "/keys": [{}, {"match": "orders:*"}, {"match": "staff:*"}, {"group": 1}],
    "/key": [{"key": "orders:1"}, {"key": "staff:list", "element": element_id(LONG_ELEMENT.encode())}],
}


def marked_commands():
    rng = random.Random(1)
    for name, entry in TABLE.items():
        if entry.first_key and not entry.timeout_at and "connection" not in entry.flags:
            yield name, *rng.choices(WORDS, k=abs(entry.arity) - 1)
    for word in WORDS:
        yield from (("EVAL", script, 1, word) for script in SCRIPTS)
        yield from [
            (word,),
            ("CONFIG", word),
            ("FT.SEARCH", word, word),
            ("FCALL", word, 0),
            ("SELECT", word),
        ]
        yield from [("CLIENT", "SETINFO", word, word), ("PUBLISH", word, word), ("SET", word, word * 20_000)]


def plant_marks(cluster, node):
    with cluster.node(node).client(20.0) as client:
        connection = client.connection_pool.get_connection()
        commands = [
            ("CLIENT", "SETNAME", MARK),
            ("CLIENT", "SETINFO", "LIB-NAME", MARK),
            ("COMITY.TRACE", f"00-{TRACE}-b7ad6b7169203331-01"),
            *[("EVAL", SCRIPTS[0], 1, word) for word in WORDS],
            *marked_commands(),
        ]
        for command in commands:
            connection.send_packed_command(connection.pack_command(*command[:1], *command[1:]))
            with suppress(redis.ResponseError):
                connection.read_response(disable_decoding=True)


def get(cluster, user, path, query=None, **headers):
    login = base64.b64encode(f"{user}:pw".encode()).decode()
    headers |= {"X-Requested-With": "test", "Authorization": f"Basic {login}"}
    connection = HTTPConnection(cluster.node(1).endpoint.admin_address, timeout=20)
    try:
        connection.request("GET", f"{path}?{urlencode(query or {})}", headers=headers)
        return connection.getresponse().read()
    finally:
        connection.close()


def routes_with_marks(cluster, user, **headers):
    paths = [path for path, route in ROUTES.items() if route.methods != WRITE_METHODS]
    return {
        path
        for path in [*paths, *pages()]
        for query in QUERIES.get(path, [{}])
        if MARK.encode() in get(cluster, user, path, query, **headers).lower()
    }


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2, engine="memory") as cluster:
        cluster.start()
        with cluster.node(1).client(20.0) as client:
            client.config_set("slowlog-log-slower-than", 0)
            client.set("orders:1", "plain")
            client.rpush("staff:list", LONG_ELEMENT)
            for user, rules in {**USERS, "admin": "+@all ~* &*"}.items():
                client.execute_command("ACL", "SETUSER", user, "on", ">pw", *rules.split())
        for node in (1, 2):
            plant_marks(cluster, node)

        def has_both_samples():
            nodes = json.loads(get(cluster, "admin", "/cluster"))["nodes"]
            return all(MARK in str(row.get("sight")) for row in nodes)

        until("node 1 has the sample of node 2", has_both_samples)
        until("node 1 has spans", lambda: b"EVAL" in get(cluster, "admin", "/trace", {"id": TRACE}))
        yield cluster


def test_the_search_finds_the_marks_for_an_administrator(cluster):
    assert routes_with_marks(cluster, "admin") == {"/cluster", "/keys", "/key"}
    for row in json.loads(get(cluster, "admin", "/cluster"))["nodes"]:
        cases = [case for failure in row["sight"]["failures"] for case in failure.get("cases", ())]
        assert all(any(MARK in case[part] for case in cases) for part in ("keys", "cause"))


@pytest.mark.parametrize("user", USERS)
def test_no_route_shows_a_mark_to_a_restricted_user(cluster, user):
    assert b'"nodes"' in get(cluster, user, "/cluster")
    assert routes_with_marks(cluster, user) == set()


def test_no_route_shows_a_mark_through_a_proxy(cluster):
    assert routes_with_marks(cluster, "admin", Via="1.1 proxy") == set()
