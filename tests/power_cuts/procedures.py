"""The procedures that write files. Each is recorded once, and then says what must hold after each cut."""

import json
import os
import re
import shutil
import subprocess
import traceback
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from tests.power_cuts.machines import KEY, Machines
from tests.releases.old_sources import LAST_WITH_OLDER_FORMAT
from tests.releases.stored_data import (
    assert_contents,
    assert_has_acknowledged_writes,
    assert_work_ends,
    holding,
)
from tests.support.settling import is_settled
from tools.fixtures.archive import FIXTURES, unpack
from tools.fixtures.cluster import CLUSTER_NAME
from tools.fixtures.connections import SocketConnection

from comity.formats.versions import SUPPORTED
from comity.server.pki_dir import PkiDirectory, create_pki_directory
from comity.server.tls import Tls

PROCEDURES = {}


def procedure(function):
    PROCEDURES[function.__name__] = function
    return function


def run(kind, sample, *names):
    """Run procedures on a tmpfs over the working directory. This process needs its own mount namespace."""
    root, failed = Path.cwd(), []
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", root], check=True)
    for name in names:
        (root / name).mkdir()
        os.chdir(root / name)
        with closing(Machines(root / name, kind, int(sample))) as machines:
            try:
                PROCEDURES[name](machines)
            except Exception:  # noqa: BLE001  # Reported below, so that the others still run.
                for log in sorted(Path().glob("*.log")):
                    print(log, log.read_text(errors="replace")[-1500:])
                traceback.print_exc()
                failed.append(name)
            else:
                print(f"{name}: {machines.tried} cuts passed", flush=True)
    assert not failed, failed


def start_all(machines, *flags, key=KEY):
    """Start the members. Each must have all acknowledged writes, and the cluster must accept another."""
    for node in machines.members:
        machines.start(node, *flags, key=key)
    machines.write()
    for node in machines.members:
        machines.assert_has_all(node)
    until_equal(machines, machines.members)


def until_equal(machines, nodes):
    def are_equal():
        return len({tuple(machines.call(node, "COMITY.DIGEST", "default")) for node in nodes}) == 1

    machines.until(1, "the replicas are equal", are_equal)


def load_tls(directory):
    return Tls(str(directory), optional=False, log_event=print)


@procedure
def init(machines):
    secrets, canary = machines.disk("tool") / "etc" / "secrets", machines.disk("tool") / "canary"
    words = "init", secrets, "--at", "1=localhost", "--at", "2=localhost"
    with machines.recording("tool"):
        machines.run(*words)
        canary.write_text("never synced")
    for cut in machines.reboots():
        assert not (canary.exists() and canary.read_text()), "a cut keeps the page cache"
        if not cut.is_last:
            machines.run(*words, unless="already has a certificate authority")
        for node in 1, 2:
            load_tls(secrets / f"node-{node}")
            for name in "ca.crt", "cluster.key", "users.acl":
                assert (secrets / f"node-{node}" / name).read_bytes() == (secrets / name).read_bytes()


@procedure
def certificates(machines):
    pki, _ = create_pki_directory(machines.disk("tool"), "comity", {})
    node = pki.issue_node(1, ["localhost"], days=2)
    pki.issue_user("ann")
    expires_s = load_tls(node).expires_s

    def renew_and_revoke():
        machines.run("certs", "renew", "--secrets", pki.path)
        if not any(each.revoked for each in PkiDirectory(pki.path).issued):
            machines.run("certs", "revoke", pki.issued[-1].serial, "--offline", "--secrets", pki.path)

    with machines.recording("tool"):
        renew_and_revoke()
    for _ in machines.reboots():
        load_tls(node)
        renew_and_revoke()
        assert load_tls(node).expires_s > expires_s
        assert load_tls(node).revoked_serials


@procedure
def first_start(machines):
    key = machines.disk("tool") / "master.key"
    key.write_text("cd" * 32)
    flags = "--encryption-key", f"file:{key}", "--audit", machines.data(1) / "audit"
    with machines.recording(1):
        start_all(machines, key=flags)
        machines.stop(1)
    for _ in machines.reboots():
        start_all(machines, key=flags)


@procedure
def log_segments(machines):
    start_all(machines)
    first = min(machines.data(1).glob("wal/*"))
    with machines.recording(1):
        while first.exists():
            machines.write(size=400_000)
        machines.write()
    for _ in machines.reboots():
        start_all(machines)


@procedure
def key_rotation(machines):
    rotate = "encryption-keys", "rotate", "--data", machines.data(1), *KEY
    new = machines.disk("tool") / "new.key"
    start_all(machines)
    with machines.recording(1, "tool"):
        machines.run(*rotate)
        machines.until(1, "the new key is in use", lambda: "data keys taken up" in machines.log(1))
        machines.write()
        new.write_text("cd" * 32)
        machines.run(*rotate, "--to", f"file:{new}")
        machines.write()
    for cut in machines.reboots():
        has_old_key = machines.run(*rotate, unless="does not decrypt")
        assert not (has_old_key and cut.is_last)
        start_all(machines, key=KEY if has_old_key else ("--encryption-key", f"file:{new}"))


def add_node(machines):
    """Add node 2 to the cluster of node 1, and return the flags with which it joins."""
    at = machines.network.endpoint(2)
    machines.run("member", "add", 2, at.peer_address, at.redis_address)
    token = re.search(r"--join-token (\S+)", machines.log("command"))
    machines.members = [1, 2]
    return "--joining", *(("--join-token", token[1]) if token else ())


@procedure
def join(machines):
    start_all(machines, "--admin", machines.network.endpoint(1).admin_address)
    flags = add_node(machines)
    with machines.recording(2):
        machines.start(2, *flags)
        until_equal(machines, (1, 2))
        machines.write()
    for _ in machines.reboots():
        machines.start(1)
        machines.start(2, *flags)
        machines.write()
        machines.assert_has_all(2)
        until_equal(machines, (1, 2))


@procedure
def snapshot(machines):
    machines.members = [1, 2, 3]
    start_all(machines)
    machines.kill(3)
    missed = [min(machines.data(node).glob("wal/*")) for node in (1, 2)]
    while any(map(Path.exists, missed)):
        machines.write(size=400_000)
    with machines.recording(3):
        machines.start(3)
        until_equal(machines, machines.members)
        machines.write()
    for _ in machines.reboots():
        start_all(machines)


@procedure
def split(machines):
    def is_split():
        shards = json.loads(machines.call(1, "KEYSPACE", "INFO", "default"))
        return len(shards.get("shards", ())) == 2 and is_settled(partial(machines.call, 1))

    start_all(machines)
    machines.write(8)
    with machines.recording(1):
        machines.call(1, "KEYSPACE", "ALTER", "default", "SHARDS", 2)
        machines.until(1, "the split", is_split)
        machines.write(2)
    for _ in machines.reboots():
        start_all(machines)


@procedure
def repair(machines):
    machines.members = [1, 2]
    start_all(machines)
    machines.write(12, 400_000)
    machines.stop(2)
    manifest = max(machines.data(2).glob("state/MANIFEST-*"))
    os.truncate(manifest, manifest.stat().st_size // 2)
    machines.sync(2)
    with machines.recording(2):
        machines.start(2)
        until_equal(machines, machines.members)
    for _ in machines.reboots():
        start_all(machines)
        assert (machines.data(2) / "damaged-state-1" / manifest.name).exists()


@procedure
def rebuild(machines):
    def start(node):
        machines.start(node, "--admin", machines.network.endpoint(node).admin_address)

    def supervise():
        """If the replacement is already a voter and is down, the command replaces it too, and may stop it."""
        if not machines.is_running(3):
            machines.finish(3, unless="is being rebuilt")
            start(3)
        return not machines.is_running("rebuild")

    def rebuild_and_start():
        machines.spawn("rebuild", "rebuild", 3, "--data", machines.data(3))
        machines.until("rebuild", "the node has a new ID", (machines.data(3) / "successor.json").exists)
        start(3)
        machines.until(1, "the rebuild ends", supervise)
        machines.finish("rebuild")

    machines.members = [1, 2, 3]
    for node in machines.members:
        start(node)
    machines.write(3)
    until_equal(machines, machines.members)
    machines.stop(3)
    segment = min(machines.data(3).glob("wal/*"))
    segment.write_text("damaged")
    machines.sync(3)
    machines.write()
    with machines.recording(3):
        rebuild_and_start()
        machines.write()
    for cut in machines.reboots():
        start(1)
        start(2)
        machines.write()
        if cut.is_last:
            start(3)
        else:
            rebuild_and_start()
        machines.assert_has_all(3)
        until_equal(machines, machines.members)
        kept = machines.data(3).glob(f"damaged-*/wal/{segment.name}")
        assert b"damaged" in map(Path.read_bytes, kept)


@procedure
def upgrade(machines):
    expected = unpack(FIXTURES / LAST_WITH_OLDER_FORMAT / "embedded-killed", Path("old"))["contents"]
    shutil.copytree(next(Path("old").rglob("identity.json")).parent, machines.data(1))
    machines.sync(1)
    with machines.recording(1):
        machines.start(1, key=())
        machines.call(1, "COMITY.FINALIZE")
    for cut in machines.reboots():
        machines.start(1, key=())
        machines.call(1, "DBSIZE" if cut.is_last else "COMITY.FINALIZE")
        assert json.loads(machines.call(1, "COMITY.STATUS"))["format"] == SUPPORTED.newest
        with closing(SocketConnection(machines.network.endpoint(1).redis_port)) as connection:
            assert_contents([connection], expected)


def raise_format(machines, name, keeps_cache):
    """The first start of a cluster whose data is below the floor."""

    def start():
        for node in machines.members:
            machines.start(node, "--cluster", CLUSTER_NAME, key=())
        for node in machines.members:
            machines.until(node, "the newest format", partial(has_newest_format, node))

    def has_newest_format(node):
        return json.loads(machines.call(node, "COMITY.STATUS"))["format"] == SUPPORTED.newest

    no_work = {"migrations": {}, "transactions": {}, "long_values": {}}
    manifest, machines.members = no_work | unpack(FIXTURES / name, Path("old")), [1, 2, 3]
    for node in machines.members:
        shutil.copytree(f"old/node-{node}", machines.data(node))
        machines.sync(node)
    with holding(manifest["peer_ports"]):
        with machines.recording(*machines.members, keeps_cache=keeps_cache):
            start()
            machines.call(3, "GET", "available")
            until_equal(machines, machines.members)
        for _ in machines.reboots():
            start()
            with ExitStack() as stack:
                ports = (machines.network.endpoint(node).redis_port for node in machines.members)
                nodes = [stack.enter_context(closing(SocketConnection(port))) for port in ports]
                assert_work_ends(nodes, manifest, assert_has_acknowledged_writes(nodes, manifest))


@procedure
def raising_killed(machines):
    raise_format(machines, "8432aa15/cluster-killed", keeps_cache=True)


@procedure
def raising_without_power(machines):
    raise_format(machines, "8432aa15/cluster-killed", keeps_cache=False)


@procedure
def raising_with_follower_behind(machines):
    raise_format(machines, "8432aa15/lagging", keeps_cache=True)


@procedure
def raising_with_unfinished_work(machines):
    raise_format(machines, "4cec186f/lagging", keeps_cache=True)


def back_up(machines):
    """Run a backup until it has stored a new recovery point, and return its URL."""
    archive = machines.disk("tool") / "backups" / "comity"
    spool = machines.disk("tool") / "spool"
    old = {path.name for directory in (archive, spool) for path in directory.glob("*.whole")}
    machines.spawn(
        "backup", "backup", "run", archive.as_uri(), "--spool", spool, "--verify-every", "never", *KEY
    )
    machines.until("backup", "a recovery point", lambda: {at.name for at in archive.glob("*.whole")} - old)
    machines.stop("backup")
    return archive.as_uri()


def restore_words(machines, url):
    return "restore", url, *KEY, "--data-key", KEY[1], "--data", machines.data(1).parent


def lose_node(machines):
    machines.kill()
    shutil.rmtree(machines.data(1).parent)
    machines.sync(1)


@procedure
def backup(machines):
    start_all(machines)
    with machines.recording("tool"):
        url = back_up(machines)
    for cut in machines.reboots():
        if not cut.is_last:
            start_all(machines)
            back_up(machines)
        lose_node(machines)
        machines.run(*restore_words(machines, url))
        start_all(machines)


@procedure
def restore(machines):
    start_all(machines)
    words = restore_words(machines, back_up(machines))
    lose_node(machines)
    with machines.recording(1):
        machines.run(*words)
    for cut in machines.reboots():
        if not cut.is_last:
            machines.run(*words, unless="already contains node data")
        start_all(machines)


@procedure
def restore_to_configured_node(machines):
    start_all(machines)
    at, data = machines.network.endpoint(1), machines.data(1)
    settings = {"data": data, "encryption_key": KEY[1], "peer": at.peer_address, "redis": at.redis_address}
    Path("node.toml").write_text("".join(f'{name} = "{value}"\n' for name, value in settings.items()))
    words = "restore", back_up(machines), *KEY, "--config", "node.toml"
    lose_node(machines)
    with machines.recording(1):
        machines.run(*words)
    for cut in machines.reboots():
        is_complete = cut.is_last or (data / "identity.json").exists()
        if not is_complete and not machines.run(*words, unless="run this command again"):
            lose_node(machines)
            machines.run(*words)
        start_all(machines)


@procedure
def recover(machines):
    machines.members = [1, 2]
    start_all(machines)
    machines.kill()
    machines.members = [1]
    words = "recover", "--data", machines.data(1), "--yes", *KEY
    with machines.recording(1):
        machines.run(*words)
    for cut in machines.reboots():
        if not cut.is_last:
            machines.run(*words, unless="are a quorum")
        start_all(machines)


@procedure
def cursor_file(machines):
    cursor, lines = machines.disk("tool") / "cursor", machines.disk("tool") / "changes.jsonl"
    words = "changes", "default", "--start", "contents", "--cursor-file", cursor, "--no-follow"
    start_all(machines)
    machines.call(1, "CONFIG", "SET", "comity-changes", "yes")
    with machines.recording("tool"):
        for _ in range(2):
            machines.write()
            machines.run(*words, log=lines)
    for _ in machines.reboots():
        start_all(machines)
        machines.run(*words, log=lines)
        assert [key for key in machines.acknowledged if f'"{key}"' not in lines.read_text()] == []


@procedure
def resume_marker(machines):
    def start_both():
        for node in 2, 1:
            machines.members = [node]
            machines.start(node)
            machines.call(node, "DBSIZE")

    def has_copied():
        return machines.call(2, "DBSIZE") == len(machines.acknowledged)

    def has_refused():
        return not machines.is_running("import") and "cutover" in machines.log("import")

    words = "import", machines.url(1), "--follow", "--url", machines.url(2)
    start_both()
    machines.write()
    with machines.recording("tool", 2):
        machines.spawn("import", *words)
        machines.until("import", "the copy", has_copied)
        machines.run("cutover", "--url", machines.url(2))
    for cut in machines.reboots():
        start_both()
        machines.call(1, "COMITY.WRITES", "LIFT")
        before = dict(machines.acknowledged)
        machines.write()
        machines.spawn("import", *words)
        machines.until(2, "the import resumes or refuses", lambda: has_refused() or has_copied())
        if cut.is_last or has_refused():
            assert not has_copied()
            machines.acknowledged = before
        machines.assert_has_all(2)
