"""The key browser's routes on real nodes."""

import base64
import json
from collections.abc import Iterator
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode

import pytest
import redis

import comity
from comity.chaos.cluster import Cluster
from comity.ops.redis_connection import connect
from comity.server.admin.key_browser import queries
from comity.store.types.registry import TYPE_BY_NAME

pytestmark = [pytest.mark.slow, pytest.mark.stable_leader]

BROWSER = {"X-Requested-With": "test"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, engine="memory") as cluster:
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Any]:
    with cluster.node(1).client(20.0) as client:
        yield client


def get(
    cluster: Cluster,
    path: str,
    login: str = "",
    headers: dict[str, str] = BROWSER,
    node: int = 2,
    **query: Any,
) -> tuple[int, Any]:
    if login:
        headers = {**headers, "Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    connection = HTTPConnection(cluster.node(node).endpoint.admin_address, timeout=20)
    try:
        connection.request("GET", f"{path}?{urlencode(query)}", headers=headers)
        response = connection.getresponse()
        assert response.status != 200 or path == "/cluster" or response.headers["cache-control"] == "no-store"
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def pages(cluster: Cluster, path: str, **query: Any) -> list[Any]:
    found: list[Any] = []
    while not found or found[-1]["cursor"] is not None:
        status, page = get(cluster, path, cursor=found[-1]["cursor"] if found else "", **query)
        assert status == 200, page
        found.append(page)
    return found


def rows(cluster: Cluster, key: str, **query: Any) -> list[Any]:
    return [row for page in pages(cluster, "/key", key=key, **query) for row in page["rows"]]


def listed(cluster: Cluster, **query: Any) -> dict[str, Any]:
    return {row["key"]["text"]: row for page in pages(cluster, "/keys", **query) for row in page["keys"]}


def test_search_pages_through_every_match_once(cluster: Cluster, client: Any) -> None:
    client.mset({f"many:{number}": "v" for number in range(600)})
    found = pages(cluster, "/keys", match="many:*")
    names = [row["key"]["text"] for page in found for row in page["keys"]]
    assert sorted(names) == sorted(f"many:{number}" for number in range(600))
    assert max(len(page["keys"]) for page in found) <= queries.MAX_DESCRIBED_KEYS
    assert list(listed(cluster, match="many:17")) == ["many:17"]
    assert not listed(cluster, match="many:*", type="hash")


def test_every_type_is_paged_completely(cluster: Cluster, client: Any) -> None:
    words = [f"w{number:03}" for number in range(250)]
    text = "é" + "€" * 12_000  # The page size falls within a character.
    pipeline = client.pipeline(transaction=False).set("t:string", text, ex=1000)
    pipeline.hset("t:hash", mapping=dict.fromkeys(words, "v" * 100)).rpush("t:list", *words).sadd(
        "t:set", *words
    )
    pipeline.zadd("t:zset", {word: at / 2 for at, word in enumerate(words)})
    for word in words:
        pipeline.xadd("t:stream", {"f": word})
        pipeline.execute_command("REV.PUT", "t:revmap", word, word)
    pipeline.execute_command("BF.INSERT", "t:MBbloom--", "ERROR", "1e-9", "ITEMS", *words)
    pipeline.execute_command("JSON.SET", "t:ReJSON-RL", "$", f'"{text}"')
    pipeline.execute()
    sizes = {"string": len(text.encode()), "ReJSON-RL": len(text.encode()) + 2}
    found = listed(cluster, match="t:*")
    assert {key: (row["type"], row["length"]) for key, row in found.items()} == {
        f"t:{name}": (name, sizes.get(name, 250)) for name in TYPE_BY_NAME
    }
    assert 0 < found["t:string"]["ttl_ms"] <= 1_000_000
    assert (found["t:set"]["ttl_ms"], found["t:set"]["bytes"]) == (-1, client.memory_usage("t:set"))
    assert "".join(row["value"]["text"] for row in rows(cluster, "t:string")) == text
    assert "".join(row["value"]["text"] for row in rows(cluster, "t:ReJSON-RL")) == f'"{text}"'
    assert sorted(row["field"]["text"] for row in rows(cluster, "t:hash")) == words
    assert sorted(row["member"]["text"] for row in rows(cluster, "t:set")) == words
    assert [(row["index"], row["value"]["text"]) for row in rows(cluster, "t:list")] == list(enumerate(words))
    assert [(row["member"]["text"], float(row["score"]) * 2) for row in rows(cluster, "t:zset")] == [
        (word, at) for at, word in enumerate(words)
    ]
    assert [row["fields"][0][1]["text"] for row in rows(cluster, "t:stream")] == words
    assert [row["name"]["text"] for row in rows(cluster, "t:revmap")] == words
    assert get(cluster, "/key", key="t:missing")[1]["type"] == "none"


def test_binary_keys_are_escaped_and_huge_elements_truncated(cluster: Cluster, client: Any) -> None:
    client.set(b"bin\xff\\\n", b"\0\xfe")
    (name,) = listed(cluster, match=r"bin\xff*")
    assert (name, rows(cluster, name)[0]["value"]["text"]) == (r"bin\xff\\\n", r"\x00\xfe")
    client.rpush("huge", *[b"x" * 600_000] * 3)
    page = get(cluster, "/key", key="huge")[1]
    (cell,) = [row["value"] for row in page["rows"]]
    assert (cell["text"], cell["omitted_bytes"]) == ("x" * 1024, 600_000 - 1024)
    end = get(cluster, "/key", key="huge", element=cell["element"], offset=599_990)[1]
    assert (end["rows"][0]["value"]["text"], end["cursor"]) == ("x" * 10, None)
    client.set("long" + "g" * 3000, "v")
    assert [row["key"]["omitted_bytes"] for row in listed(cluster, match="long*").values()] == [956]


def test_keys_are_readable_from_nodes_without_a_replica(cluster: Cluster, client: Any) -> None:
    cluster.change("KEYSPACE", "CREATE", "lone", "REPLICAS", "1")
    client.set("lone:k", "value", ex=1000)
    for node in (1, 2, 3):
        (row,) = listed(cluster, node=node, match="lone:*").values()
        assert (row["type"], row["length"], row["ttl_ms"] > 0, row["bytes"] > 0) == ("string", 5, True, True)
        assert rows(cluster, "lone:k", node=node)[0]["value"]["text"] == "value"


def test_reading_an_unused_database_does_not_create_it(cluster: Cluster, client: Any) -> None:
    before = client.execute_command("KEYSPACE", "LIST")
    assert not listed(cluster, db=7)
    assert not rows(cluster, "k", db=7)
    assert len(client.execute_command("KEYSPACE", "LIST")) == len(before)


@pytest.mark.parametrize(
    "rules",
    [
        "+@read ~*",
        "+@read +select ~*",
        "+@read +select ~acl:* db=3",
        "+@read +select %W~acl:*",
        "+@read +select ~other:*",
        "+@read +select -getrange -scan ~*",
        "+select (+@read ~acl:*)",
    ],
)
def test_acl_decides_as_on_the_redis_port(cluster: Cluster, client: Any, rules: str) -> None:
    client.execute_command("ACL", "SETUSER", "u", "reset", "on", ">pw", "+comity.cluster", *rules.split())
    host, port = cluster.node(2).endpoint.host, cluster.node(2).endpoint.redis_port
    for database in (0, 3):
        with redis.Redis(host, port, database) as admin:
            admin.set("acl:k", f"secret{database}")
        for path, query, command in [
            ("/keys", {"match": "*"}, ("SCAN", "0", "MATCH", "*")),
            ("/keys", {"match": "acl:*"}, ("SCAN", "0", "MATCH", "acl:*")),
            ("/key", {"key": "acl:k"}, ("GETRANGE", "acl:k", "0", "-1")),
        ]:
            try:
                with redis.Redis(host, port, database, username="u", password="pw") as user:
                    user.execute_command(*command)
                expected = 200
            except redis.exceptions.NoPermissionError:
                expected = 403
            status, body = get(cluster, path, "u:pw", db=database, **query)
            assert status == expected, (database, command, body)
            assert (f"secret{database}" in str(body)) == (path == "/key" and expected == 200)


def test_denied_details_are_null_and_do_not_fill_the_acl_log(cluster: Cluster, client: Any) -> None:
    client.execute_command("ACL", "SETUSER", "lister", "on", ">pw", "+comity.cluster", "+scan", "~*")
    client.set("plain", "v")
    (row,) = listed(cluster, login="lister:pw", node=1, match="plain").values()
    assert [row[name] for name in ("type", "ttl_ms", "bytes", "length")] == [None] * 4
    assert "lister" not in str(client.execute_command("ACL", "LOG"))
    client.execute_command("ACL", "SETUSER", "lister", "-comity.cluster")
    assert get(cluster, "/keys", "lister:pw")[0] == 403


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 403),
        ({**BROWSER, "Origin": "http://other.example"}, 403),
        ({**BROWSER, "Host": "rebound.example"}, 421),
        ({**BROWSER, "Host": "intranet"}, 403),
        ({**BROWSER, "X-Forwarded-For": "192.0.2.9"}, 403),
    ],
)
def test_cross_site_and_proxied_requests_read_nothing(
    cluster: Cluster, headers: dict[str, str], status: int
) -> None:
    assert get(cluster, "/keys", headers=headers)[0] == status
    assert get(cluster, "/key", headers=headers, key="k")[0] == status


def test_cluster_route_hides_slow_commands_from_a_proxy(cluster: Cluster, client: Any) -> None:
    client.config_set("slowlog-log-slower-than", 0)
    client.set("slow", "hunter2")
    client.config_set("slowlog-log-slower-than", 10_000_000)
    assert "hunter2" in str(get(cluster, "/cluster", node=1))
    assert "hunter2" not in str(get(cluster, "/cluster", node=1, headers={"Via": "1.1 proxy"}))


@pytest.mark.parametrize(
    ("path", "query"),
    [
        ("/keys", {"db": "x"}),
        ("/keys", {"db": "999"}),
        ("/keys", {"cursor": "1-1"}),
        ("/keys", {"cursor": "\r\n"}),
        ("/keys", {"type": "json"}),
        ("/keys", {"pattern": "*"}),
        ("/key", {}),
        ("/key", {"key": "a\\"}),
        ("/key", {"key": "k" * 3000}),
        ("/key", {"key": "k", "element": "gone"}),
        ("/key", {"key": "k", "element": "0", "offset": "-1"}),
        ("/key", {"key": "k", "offset": "1"}),
    ],
)
def test_invalid_parameters_are_rejected(cluster: Cluster, path: str, query: dict[str, Any]) -> None:
    assert get(cluster, path, **query)[0] == 400


def test_own_clients_cause_no_errors_when_they_connect(cluster: Cluster, client: Any) -> None:
    client.config_resetstat()
    with connect(cluster.node(1).endpoint.redis_address) as tool:
        assert tool.client_info()["lib-name"] == "comity-tools"
    with comity.Client.from_url(f"redis://{cluster.node(1).endpoint.redis_address}") as own:
        own.get("k")
    assert client.info("errorstats") == {}


def test_requirepass_applies_and_connections_are_closed(cluster: Cluster, client: Any) -> None:
    client.config_set("requirepass", "pw")
    try:
        assert [get(cluster, "/keys", login)[0] for login in ("", "default:no", "default:pw")] == [
            401,
            401,
            200,
        ]
        assert "comity-key-browser" not in str(client.client_list())
    finally:
        client.config_set("requirepass", "")
