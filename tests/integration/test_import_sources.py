"""The import from running servers into an embedded store."""

import json
import shutil
from contextlib import closing

import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.import_sources import FAR_MS, LIBRARY, contents, fill, raw_client, source_server
from tests.support.reference_server import server_program

import comity
from comity.ops.importer.guard import Guard
from comity.ops.importer.live_source import LiveImport
from comity.ops.transfer.servers import SourceServers, source_options
from comity.ops.transfer.target import Target
from comity.store.state.probe_keys import make_probe_key

REDIS = server_program()
VALKEY = shutil.which("valkey-server")
needs_redis = pytest.mark.skipif(REDIS is None, reason="redis-server 7 is not installed")
WITHOUT_DUMP = [f'rename-command {name} ""' for name in ("DUMP", "CONFIG", "SYNC", "PSYNC")]


@pytest.fixture
def store(tmp_path):
    with comity.open(str(tmp_path / "target")) as opened:
        yield opened


def socket_path(store):
    return store.redis().connection_pool.connection_kwargs["path"]


def client_of(store, database=0):
    return raw_client(unix_socket_path=socket_path(store), db=database)


def target_for(store, **options):
    return closing(Target(source_options(f"unix://{socket_path(store)}"), **options))


def run_import(url, store, after_pass=lambda number: None, master="", **options):
    """Return the number of keys that arrived, and the reason for each rejected key."""
    with (
        closing(SourceServers(source_options(url), master)) as servers,
        target_for(store, **options) as target,
    ):
        servers.discover()
        for number, _ in enumerate(
            LiveImport(servers, target, lambda count: None, Guard(target, overwrites=True)).passes(10), 1
        ):
            after_pass(number)
        target.verify()
        assert not target.report.different
        assert not target.report.changing
        return target.report.keys, {each.key: each.reason for each in target.report.rejections()}


def check_all_databases_arrive(program, settings, store, field_ttls):
    with source_server(program, *settings) as port:
        sources = {number: raw_client(port=port, db=number) for number in (0, 1, 9)}
        for source in sources.values():
            fill(source, field_ttls=field_ttls)
        sources[0].function_load(LIBRARY)
        client_of(store).rpush("hash3", "replaced")
        assert run_import(f"valkey://127.0.0.1:{port}", store) == (36, {})
        for number, source in sources.items():
            found = contents(client_of(store, number), field_ttls=field_ttls)
            assert found == contents(source, field_ttls=field_ttls)
        assert client_of(store).fcall("one", 0) == 1


@needs_redis
@pytest.mark.slow
@pytest.mark.parametrize("settings", [[], WITHOUT_DUMP], ids=["with DUMP", "without DUMP"])
def test_import_from_redis_copies_all_databases_and_types(store, settings):
    check_all_databases_arrive(REDIS, settings, store, field_ttls=False)


@pytest.mark.soak
@pytest.mark.skipif(VALKEY is None, reason="valkey-server is not installed")
@pytest.mark.parametrize("settings", [[], WITHOUT_DUMP], ids=["with DUMP", "without DUMP"])
def test_import_from_valkey_keeps_field_ttls(store, settings):
    check_all_databases_arrive(VALKEY, settings, store, field_ttls=True)


@needs_redis
def test_changes_without_notifications_between_passes_arrive(store):
    with source_server(REDIS) as port:
        source, other = raw_client(port=port), raw_client(port=port, db=1)
        fill(source)
        other.set("flushed", 1)

        def change(number):
            if number == 1:
                other.flushdb()
                source.xack("stream", "group", "1-1")
                source.delete("set3")
                source.pexpireat("list3", FAR_MS)

        assert run_import(f"redis://127.0.0.1:{port}", store, change) == (11, {})
        assert contents(client_of(store)) == contents(source)
        assert client_of(store, 1).dbsize() == 0
        assert source.config_get("notify-keyspace-events")[1] == b""


@needs_redis
def test_source_with_only_the_commands_of_redis_2_8_is_imported(store):
    newer = ("PEXPIRETIME", "FUNCTION", "FCALL", "CLUSTER", "HELLO", "INFO")
    with source_server(REDIS, *(f'rename-command {name} ""' for name in newer)) as port:
        raw_client(port=port, db=2).set("key", "value", px=100_000)
        assert run_import(f"redis://127.0.0.1:{port}", store) == (1, {})
        assert 60_000 < client_of(store, 2).pttl("key") <= 101_000


@needs_redis
def test_sentinel_without_password_leads_to_the_named_master(store):
    with source_server(REDIS, "requirepass secret") as port:
        raw_client(port=port, password="secret").set("key", "value")
        monitors = [f"sentinel monitor {name} 127.0.0.1 {port} 1" for name in ("first", "second")]
        with source_server(REDIS, *monitors, sentinel=True) as sentinel:
            url = f"redis://:secret@127.0.0.1:{sentinel}"
            with pytest.raises(ValueError, match="first, second"):
                run_import(url, store)
            assert run_import(url, store, master="second") == (1, {})
    assert store.get("key") == b"value"


@needs_redis
@pytest.mark.parametrize("dry_run", [True, False])
def test_keys_past_a_limit_are_listed_and_the_rest_arrives(store, dry_run):
    store.execute("CONFIG", "SET", "proto-max-bulk-len", "1mb")
    store.execute("KEYSPACE", "CREATE", "q", "REPLICATION", "quorum")
    with source_server(REDIS, "databases 20", "rdbcompression no") as port:
        source = raw_client(port=port)
        source.set("large", b"x" * (2 << 20))
        source.rpush("q:list", 1)
        source.set("q:string", 1, pxat=FAR_MS)
        raw_client(port=port, db=19).set("far", 1)
        keys, rejected = run_import(f"redis://127.0.0.1:{port}", store, dry_run=dry_run)
    assert (keys, set(rejected)) == (1, {b"large", b"q:list", b"far"})
    assert "proto-max-bulk-len" in rejected[b"large"]
    assert "cannot store lists" in rejected[b"q:list"]
    assert "no database 19" in rejected[b"far"]
    assert client_of(store).keys() == ([] if dry_run else [b"q:string"])


@pytest.mark.slow
def test_import_from_comity_keeps_keyspaces_and_field_ttls_without_probe_keys(store, tmp_path):
    with comity.open(str(tmp_path / "source")) as old:
        source = client_of(old)
        for mode in ("paxos", "quorum", "gossip"):
            old.execute("KEYSPACE", "CREATE", mode, "REPLICATION", mode)
            source.set(f"{mode}:key", mode, pxat=FAR_MS)
        source.hset("gossip:hash", "field", "value")
        fill(source, field_ttls=True)
        client_of(old, 2).set("two", 2)
        source.set(probe_key := make_probe_key(b"probe"), 1)
        source.set(released_probe_key := b"quorum:comity-watch-19b5a3c4d5e-1-0", 1)
        assert run_import(f"unix://{socket_path(old)}", store) == (17, {})
        source.delete(released_probe_key)
        assert contents(client_of(store), field_ttls=True) == contents(source, field_ttls=True)
        modes = [[row[:3] for row in each.execute("KEYSPACE", "LIST")] for each in (old, store)]
        assert modes[0] == modes[1]
        assert store.get(probe_key) is None


@pytest.mark.slow
@pytest.mark.parametrize("dry_run", [False, True])
def test_filter_that_is_too_large_for_its_keyspace_leaves_the_existing_key(store, tmp_path, dry_run):
    store.execute("KEYSPACE", "CREATE", "p", "REPLICATION", "paxos")
    store.set("p:large", "kept")
    with comity.open(str(tmp_path / "source")) as old:
        old.execute("BF.RESERVE", "p:large", "0.01", 7_000_000)
        old.execute("BF.RESERVE", "p:fits", "0.01", 6_000_000)
        keys, rejected = run_import(f"unix://{socket_path(old)}", store, dry_run=dry_run)
    assert (keys, list(rejected)) == (1, [b"p:large"])
    assert store.get("p:large") == b"kept"
    assert "8,388,608 bytes" in rejected[b"p:large"]


@pytest.mark.slow
def test_json_documents_arrive_by_commands_where_the_mode_has_them(store, tmp_path):
    store.execute("KEYSPACE", "CREATE", "p", "REPLICATION", "paxos")
    store.execute("KEYSPACE", "CREATE", "q", "REPLICATION", "quorum")
    texts = {"small": b'{"b":1,"a":[1e16]}', "large": b'"%b"' % (b"x" * (5 << 20)), "p:a": b"1", "q:a": b"2"}
    with comity.open(str(tmp_path / "source")) as old:
        for key, text in texts.items():
            old.execute("JSON.SET", key, "$", text)
        old.execute("PEXPIREAT", "large", FAR_MS)
        keys, rejected = run_import(f"unix://{socket_path(old)}", store)
    assert (keys, rejected) == (3, {b"q:a": "a quorum keyspace cannot store JSON documents"})
    assert all(store.execute("JSON.GET", key) == text for key, text in texts.items() if key != "q:a")
    assert store.execute("PEXPIRETIME", "large") == FAR_MS


@pytest.mark.soak
@needs_redis
def test_collection_with_more_elements_than_restore_takes_arrives(store):
    with source_server(REDIS) as port:
        source = raw_client(port=port)
        source.rpush("compressed", *[7] * 250_000)
        source.rpush("long", *range(250_000))
        source.set("string", bytes(range(256)) * 80_000)
        assert run_import(f"redis://127.0.0.1:{port}", store) == (3, {})
        client = client_of(store)
        assert (client.llen("compressed"), client.llen("long")) == (250_000, 250_000)
        assert client.lrange("long", 199_000, 201_000) == source.lrange("long", 199_000, 201_000)
        assert client.get("string") == source.get("string")


def test_writes_to_one_key_take_effect_in_call_order(store):
    with target_for(store) as target:
        target.put_commands(0, b"key", 0, [(b"RPUSH", b"key", b"old")])
        target.delete(0, b"key")
        target.put_commands(0, b"key", 0, [(b"RPUSH", b"key", b"a")])
        replies = []
        target.edit(0, b"key", [(b"RPUSH", b"key", b"b"), (b"INCR", b"key")], replies.extend)
        assert target.call(0, b"LRANGE", b"key", b"0", b"-1") == [b"a", b"b"]
        assert replies[0] == 2
        assert "WRONGTYPE" in str(replies[1])


@pytest.mark.parametrize(
    "url", ["redis://127.0.0.1/one", "valkey://127.0.0.1?colour=red", "http://127.0.0.1"]
)
def test_invalid_source_url_is_rejected(url):
    with pytest.raises(ValueError, match=r"database number|colour|schemes"):
        source_options(url)


def test_unreachable_source_raises_connection_error(store, tmp_path):
    with pytest.raises(redis.ConnectionError):
        run_import(f"unix://{tmp_path}/missing", store)


@needs_redis
def test_import_continues_after_the_source_drops_its_connections(store):
    with source_server(REDIS) as port:
        source = raw_client(port=port)
        source.set("before", 1)

        def disconnect(number):
            if number == 1:
                for kind in ("normal", "pubsub"):
                    source.execute_command("CLIENT", "KILL", "TYPE", kind)
                source.set("after", 2)

        assert run_import(f"redis://127.0.0.1:{port}", store, disconnect) == (2, {})
    assert store.get("after") == b"2"


@needs_redis
def test_command_selects_databases_and_lists_rejections_as_json(capsys):
    with source_server(REDIS) as old, source_server(REDIS, "databases 4") as new:
        for number in (0, 2, 7):
            raw_client(port=old, db=number).set(f"key{number}", number)
        source, url = f"redis://127.0.0.1:{old}", f"redis://127.0.0.1:{new}"

        code, out, err = run_cli(capsys, "import", source, "--url", url, "--json", "--dry-run")
        result = json.loads(out)
        assert (code, [result[name] for name in ("keys", "refused", "different", "changing")]) == (
            1,
            [2, 1, 0, 0],
        )
        assert [(each["database"], each["key"]) for each in result["rejected"]] == [(7, "key7")]
        assert "rejected: key7 (database 7): " in err
        assert raw_client(port=new).dbsize() == 0

        code, _, err = run_cli(capsys, "import", f"{source}/7", "--url", f"{url}/3")
        assert not code
        assert "other databases (0, 2)" in err
        assert raw_client(port=new, db=3).keys() == [b"key7"]


@needs_redis
def test_number_in_the_destination_url_never_skips_a_database_with_exit_code_0(capsys):
    with source_server(REDIS) as old, source_server(REDIS) as new:
        for number in (0, 2):
            raw_client(port=old, db=number).set(f"key{number}", number)
        source, url = f"redis://127.0.0.1:{old}", f"redis://127.0.0.1:{new}"

        code, _, err = run_cli(capsys, "import", source, "--url", f"{url}/3")
        assert (code, raw_client(port=new, db=3).keys()) == (2, [])
        assert "other databases (2)" in err
        assert not run_cli(capsys, "import", source, "--url", f"{url}/3", "--database", "0")[0]

        assert not run_cli(capsys, "import", source, "--url", f"{url}/0")[0]
        assert [raw_client(port=new, db=number).keys() for number in (0, 2)] == [[b"key0"], [b"key2"]]
