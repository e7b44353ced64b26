"""Exports of an in-memory cluster: what the RDB file holds, and how exports and a backup share the nodes."""

from queue import SimpleQueue

import pytest
from tests.support.backup_cluster import image_contents
from tests.support.backup_setup import start_backup

from comity.backup.errors import BackupError
from comity.node.commands.backup.handlers import MAX_EXPORTS
from comity.node.runtime.messages.backup import EXPORT_RUN, GetCatalogue, Progress, encode
from comity.node.runtime.messages.export import Continue, ExportSpec, Output
from comity.ops.export import node_process, rdb_file, snapshot
from comity.ops.export.rdb_file import RdbFile
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.flavors import Flavor
from comity.store.scripts.libraries import uses_server_global
from comity.store.state.probe_keys import make_probe_key


@pytest.fixture
def backup():
    return start_backup()


def exported(backup, directory):
    """Return the file of each flavor, read over other connections than the backup's."""
    nodes = backup.other_reader()
    with snapshot.take_snapshot(nodes, ["1"], directory, lambda: None) as taken:
        return {flavor: b"".join(RdbFile(taken, flavor).parts()) for flavor in Flavor}


def record(key, value):
    return b"\0%c%b%c%b" % (len(key), key, len(value), value)


@pytest.mark.slow
def test_file_has_each_database_and_function_and_no_probe_key(backup, tmp_path, monkeypatch):
    monkeypatch.setattr(rdb_file, "PART_BYTES", 16)
    code = b"#!lua name=l\nredis.register_function('f',function() end)"
    backup.do("FUNCTION", "LOAD", code)
    backup.do("SET", "a", "zero", "PXAT", 1 << 42)
    backup.do("SET", make_probe_key(b"probe"), "x")
    backup.do("SET", "b", "three")
    backup.do("MOVE", "b", 3)
    files = exported(backup, tmp_path)
    data = files[Flavor.REDIS]
    assert data == files[Flavor.VALKEY]
    assert data.startswith(b"REDIS0011")
    assert data[:-8].endswith(
        b"\xf5%c%b" % (len(code), code)
        + (b"\xfe\0\xfc" + (1 << 42).to_bytes(8, "little") + record(b"a", b"zero"))
        + (b"\xfe\3" + record(b"b", b"three") + b"\xff")
    )
    assert int.from_bytes(data[-8:], "little") == crc64(data[:-8])
    assert not list(tmp_path.iterdir())


def test_field_ttl_makes_the_file_specific_to_its_flavor(backup, tmp_path):
    backup.do("HSET", "h", "f", "v")
    backup.do("HPEXPIREAT", "h", 1 << 42, "FIELDS", 1, "f")
    files, at = exported(backup, tmp_path), (1 << 42).to_bytes(8, "little")
    assert files[Flavor.VALKEY].startswith(b"VALKEY080")
    assert b"\x16\1h\1\1f\1v" + at in files[Flavor.VALKEY]
    assert files[Flavor.REDIS].startswith(b"REDIS0012")
    assert b"\x18\1h" + at + b"\1\1\1f\1v" in files[Flavor.REDIS]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["chain", "quorum"])
def test_export_takes_no_changes_away_from_a_running_backup(backup, tmp_path, mode):
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", mode)
    backup.cluster.run(500)
    backup.do("SET", "k:a", "old")
    backup.moment()
    backup.do("SET", "k:a", "new")
    assert record(b"k:a", b"new") in exported(backup, tmp_path)[Flavor.REDIS]
    assert backup.once()
    assert image_contents(backup.image(backup.moment())) == {b"k:a": b"new"}


def test_export_without_a_quorum_fails_and_leaves_no_files(backup, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot, "STALL_TIMEOUT_S", 0.3)
    backup.cluster.kill(2)
    backup.cluster.kill(3)
    with pytest.raises(BackupError, match="keyspace default"):
        exported(backup, tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_export_sessions_are_limited_and_end_with_their_connections(backup):
    cluster, host = backup.cluster, backup.cluster.hosts[1]
    greeting = ("COMITY.BACKUP", encode(GetCatalogue(EXPORT_RUN, 0, {}, Progress())))
    connections = [cluster.connect(1) for _ in range(MAX_EXPORTS)]
    for connection in connections:
        cluster.send(1, connection, greeting)
    assert b"exports are already reading" in cluster.call(1, greeting)
    for connection in connections:
        host.client_input.on_disconnect(connection)
    assert len(host.context.backup_buffers.readers) == 1


@pytest.mark.slow
def test_file_follows_swapped_databases_and_keeps_keys_of_dropped_keyspaces(backup, tmp_path):
    for name in ("named", "kept"):
        backup.do("KEYSPACE", "CREATE", name)
        backup.cluster.run(500)
        backup.do("SET", f"{name}:a", "v")
    backup.do("KEYSPACE", "DROP", "kept", "KEEP")
    backup.do("SET", "b", "v")
    backup.do("MOVE", "b", 1)
    backup.do("SWAPDB", 1, 2)
    first, _, second = exported(backup, tmp_path)[Flavor.REDIS][:-8].rpartition(b"\xfe\2")
    assert first.count(record(b"named:a", b"v")) == first.count(record(b"kept:a", b"v")) == 1
    assert second == record(b"b", b"v") + b"\xff"


def test_keyspace_in_an_external_backend_fails_the_export_unless_it_is_skipped(backup, tmp_path):
    backup.do("KEYSPACE", "CREATE", "far", "REPLICATION", "engine", "URL", "simulated://engine")
    backup.cluster.run(500)
    with snapshot.take_snapshot(backup, ["1"], tmp_path, lambda: None) as taken:
        with pytest.raises(BackupError, match=r"not exported: far.* --skip-external$"):
            snapshot.require_complete(taken, ["--partial"])
        snapshot.require_complete(taken, ["--skip-external"])
        with pytest.raises(BackupError, match=r"node 3 is away.* --partial$"):
            snapshot.require_complete(taken._replace(warning="node 3 is away"), ["--skip-external"])


@pytest.mark.parametrize(("to_file", "functions_only"), [(True, False), (False, False), (False, True)])
def test_save_and_sync_write_nothing_if_keys_would_be_missing(
    backup, tmp_path, monkeypatch, to_file, functions_only
):
    backup.do("KEYSPACE", "CREATE", "far", "REPLICATION", "engine", "URL", "simulated://engine")
    backup.cluster.run(500)
    monkeypatch.setattr(node_process, "RelayedNodes", lambda *_: backup)
    inbox, sent = SimpleQueue(), []
    inbox.put(ExportSpec(1, "valkey", str(tmp_path), to_file, functions_only=functions_only))
    inbox.put(Continue())
    outcome = node_process.run_export(sent.append, inbox)
    assert ("--skip-external" in outcome.error) != functions_only
    assert any(isinstance(each, Output) for each in sent) == functions_only
    assert not any(tmp_path.iterdir())


def warnings_by_flavor(backup, directory):
    with snapshot.take_snapshot(backup, ["1"], directory, lambda: None) as taken:
        files = {flavor: RdbFile(taken, flavor) for flavor in Flavor}
        return {flavor: (b"".join(file.parts()), " ".join(file.warnings())) for flavor, file in files.items()}


def test_library_for_valkey_is_named_in_a_warning_for_redis(backup, tmp_path):
    backup.do("FUNCTION", "LOAD", b"#!lua name=mine\nserver.register_function('f',function() end)")
    for flavor, (_, warning) in warnings_by_flavor(backup, tmp_path).items():
        assert ("library mine" in warning) != flavor.is_valkey


@pytest.mark.parametrize(
    ("code", "wanted"),
    [
        ("redis.register_function('f', function() return server.call('PING') end)", True),
        ("local api = server", True),
        ("local server = server or redis", True),
        ("local function f(server) end server.register_function('f', f)", True),
        ("return 'a' ..server.REDIS_VERSION", True),
        ("local server = redis server.register_function('f', f)", False),
        ("local function f(keys, server) return server.port end", False),
        ("for _, server in ipairs(all) do f(server) end", False),
        ("-- server.call\n--[==[\nserver.call ]==] f('server.\\'', \"server\", [[\nserver]])", False),
        ("f({server = 1}, a.server, a:server(), observer, servers)", False),
    ],
)
def test_only_the_global_variable_server_counts(code, wanted):
    assert uses_server_global(b"#!lua name=server\n" + code.encode()) == wanted


def test_stream_that_only_some_versions_read_is_named_with_the_flavor_for_the_others(backup, tmp_path):
    backup.do("XADD", "plain", "1", "f", "x" * 16_379)
    backup.do("XADD", "events", "1", "f", "y" * 16_378)
    found = warnings_by_flavor(backup, tmp_path)
    for flavor, (data, warning) in found.items():
        assert (b"y\0\xff\xff" if flavor.is_old else b"y\x7f\xff") in data
        assert "'events'" in warning
    assert found[Flavor.REDIS][1].endswith("before 8.8; for those, use `comity export --flavor old-redis`")
    assert found[Flavor.OLD_VALKEY][1].endswith(
        "9.1 and later; for those, use `comity export --flavor valkey`"
    )
