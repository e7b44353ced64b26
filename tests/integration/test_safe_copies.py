"""Each command that copies or replaces data, with default options, on a cluster that has much to lose.

The copy is complete and as well protected as its source, or the command refuses, changes nothing and names a
choice. The operator here accepts each named choice, and the copy may then lack only what was chosen.
"""

import json
import re
import time
from contextlib import contextmanager

import pytest
import redis
from tests.support.protected_cluster import (
    KEYS,
    PATIENCE_S,
    SECRET,
    has_clear_text,
    named_options,
    plain_site,
    protected_site,
)
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.chaos.targets.etcd import Etcd

pytestmark = pytest.mark.stable_leader

EXTERNAL = (0, "external:key")
CHOICES = {
    "--skip-external": EXTERNAL,
    "--drop-siblings": "siblings",
    "--unencrypted": "clear text",
    "--without-passwords": "open",
}
"""An option -> the shortfall that it accepts."""


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    if missing := Etcd.missing_dependency():
        pytest.skip(missing)
    with Etcd(1) as etcd, protected_site(tmp_path_factory.mktemp("source"), etcd.url) as site:
        yield site


def choosing(run, words, state):
    """Run a command until it works, with each choice that it names. Return the accepted shortfalls."""
    before, chosen = state(), set()
    while (done := run(*words, *sorted(chosen)))[0] != 0:
        assert state() == before, f"the refusal changed something: {done[1]}"
        named = named_options(done[1]) & CHOICES.keys() - chosen
        assert named, f"no choice is named: {done[1]}"
        chosen |= named
    return {CHOICES[each] for each in chosen}


def refuses(site, words, choice):
    before = site.state()
    code, output = site.run(*words)
    assert (code != 0, choice in output) == (True, True), output
    assert site.state() == before


def files_in(directory):
    return lambda: sorted(path for path in directory.rglob("*") if path.is_file())


@contextmanager
def backing_up(source, target, *options):
    words = ("backup", "start", target.as_uri(), *options)
    accepted = choosing(source.run, words, files_in(target))
    try:
        yield accepted
    finally:
        source.works("backup", "stop")


def wait_for_recovery_point(source, place):
    """Return a time that the backup can restore, and that follows every write until now."""
    now_ms = int(time.time() * 1000)

    def newest():
        source.call("INCR", "clock")
        spans = json.loads(source.run("backup", "status", *place, "--json")[1].splitlines()[-1])["spans_ms"]
        return spans and spans[-1][1] > now_ms and spans[-1][1]

    return until("a recovery point", newest, PATIENCE_S, pause_s=0.5)


@pytest.fixture(scope="module")
def archive(source, tmp_path_factory):
    """The arguments that name an encrypted backup, and a time in it after which a user was deleted."""
    target, key = tmp_path_factory.mktemp("backup"), ("--encryption-key", source.key)
    place = (target.as_uri(), *key)
    source.call("ACL", "SETUSER", "leaver", "on", ">leaver", "~*", "+@read")
    with backing_up(source, target, *key):
        at_ms = wait_for_recovery_point(source, place)
        source.call("ACL", "DELUSER", "leaver")
    return place, at_ms


@contextmanager
def restored(source, words, directory):
    """Yield the node that a restore creates, and the shortfalls that the operator accepted."""
    accepted = choosing(source.run, ("restore", *words, "--data", directory), files_in(directory))
    login = source.cluster.login._replace(secure=False, ca="")
    with plain_site(directory, source, login=login) as copy:
        yield copy, accepted


def back_up_without_a_key(source, directory, _archive):
    with backing_up(source, directory / "backup") as accepted:
        pass
    with restored(source, [(directory / "backup").as_uri()], directory / "copy") as (copy, _):
        return copy.shortfalls() - accepted


def restore_a_cluster(source, directory, archive):
    with restored(source, archive[0], directory) as (copy, accepted):
        assert copy.accepts("shop", "shop")
        return copy.shortfalls() - accepted


def restore_the_past(source, directory, archive):
    words = (*archive[0], "--at", archive[1])
    choices = ("--skip-external", "--unencrypted")
    code, output = source.run("restore", *words, *choices, "--data", directory)
    assert (code != 0, "--users" in output, files_in(directory)()) == (True, True, []), output
    with restored(source, (*words, "--users", "latest"), directory) as (copy, accepted):
        assert (copy.accepts("shop", "shop"), copy.accepts("leaver", "leaver")) == (True, False)
        return copy.shortfalls() - accepted


def restore_a_keyspace(source, directory, archive):
    with plain_site(directory, source) as copy:
        words = ("restore", *archive[0], "--keyspace", "siblings", "--as", "siblings")
        accepted = choosing(copy.run, words, copy.state)
        return copy.shortfalls({(0, "siblings:key")}) - accepted


def restore_a_database(source, directory, archive):
    with plain_site(directory, source) as copy:
        words = ("restore", *archive[0], "--database", 1, "--as-database", 1)
        accepted = choosing(copy.run, words, copy.state)
        refuses(copy, (*words, "--unencrypted", "--without-passwords"), "empty")
        return copy.shortfalls({(1, "plain")}) - accepted


def undo_a_drop(source, directory, _archive):
    place = (directory.as_uri(), "--encryption-key", source.key)
    with backing_up(source, directory, *place[1:]):
        source.works("keyspace", "drop", "siblings", "--delete", "--wait")
        wait_for_recovery_point(source, place)
        event = max(map(int, re.findall(r"(?m)^\s*(\d+)\s", source.works("backup", "events"))))
        refuses(source, ("restore", *place, "--before", event), "--yes")
        accepted = choosing(source.run, ("restore", *place, "--before", event, "--yes"), source.state)
        return source.shortfalls() - accepted


def export_a_file(source, directory, _archive):
    """An RDB file is itself the choice of clear text without users."""
    accepted = choosing(source.run, ("export", directory / "dump.rdb"), files_in(directory))
    with plain_site(directory / "copy", source) as copy:
        copy.works("import", directory / "dump.rdb")
        copy.call("SET", "plain", "newer")
        refuses(copy, ("import", directory / "dump.rdb"), "--overwrite")
        copy.works("import", directory / "dump.rdb", "--overwrite")
        return copy.shortfalls() - accepted - {"clear text", "open"}


def save(source, _directory, _archive):
    with pytest.raises(redis.ResponseError, match="external"):
        source.call("SAVE")
    return {"a file"} if (source.directory / "dump.rdb").exists() else set()


def import_from_the_cluster(source, directory, _archive):
    with plain_site(directory, source) as copy:
        refuses(copy, ("import", source.url), "comity keyspace create vault")
        copy.works("keyspace", "create", "vault")
        accepted = choosing(copy.run, ("import", source.url), copy.state)
        return copy.shortfalls() - accepted


@contextmanager
def following(source, copy):
    """Start a standby of the source, and yield the shortfalls that the operator accepted."""
    log, followers = copy.directory / "follower.log", []

    def start(*words):
        with log.open("w") as output:
            followers.append(follower := copy.start(*words, stdout=output))
        until("it follows or ends", lambda: follower.poll() or "following" in log.read_text(), PATIENCE_S)
        return follower.poll() or 0, log.read_text()

    try:
        yield choosing(start, ("import", source.url, "--follow", "--standby"), copy.state)
    finally:
        for follower in followers:
            follower.kill()
            follower.wait()


def promote_a_standby(source, directory, _archive):
    with plain_site(directory, source) as copy, following(source, copy) as accepted:
        copy.works("promote")
        try:
            with pytest.raises(redis.ReadOnlyError):
                source.call("SET", "plain", SECRET)
        finally:
            source.run("cutover", "--lift", source.url)
        assert copy.accepts("shop", "shop")
        return copy.shortfalls() - accepted


def join_without_a_key(source, directory, _archive):
    redis_at, peer_at, admin_at = (f"127.0.0.1:{port}" for port in free_ports(3))
    secrets = source.directory / "secrets"
    source.works("certs", "issue", "5=127.0.0.1", "--secrets", secrets)
    token = re.search(r"--join-token[ =](\S+)", source.works("member", "add", 5, peer_at, redis_at))[1]
    words = (
        "--node",
        5,
        "--data",
        directory / "data",
        "--secrets",
        secrets / "node-5",
        "--join-token",
        token,
    )
    words += ("--redis", redis_at, "--peer", peer_at, "--admin", admin_at, "--joining")
    members, log = f"{source.cluster.members},5={peer_at}/{redis_at}", directory / "node.log"
    with log.open("w") as output, source.start("serve", *words, "--members", members, stdout=output) as node:
        try:
            until(
                "it is refused or has data",
                lambda: "--unencrypted" in log.read_text() or has_clear_text(directory),
                PATIENCE_S,
                retry_on=FileNotFoundError,
            )
        finally:
            node.kill()
            source.works("member", "remove", 5)
    return {"clear text"} if has_clear_text(directory) else set()


def change_the_mode(source, _directory, _archive):
    refuses(source, ("keyspace", "alter", "siblings", "--replication", "raft", "--wait"), "--drop-siblings")
    return source.shortfalls()


def remove_the_only_replica(source, _directory, _archive):
    before = source.state()
    source.cluster.node(4).kill()
    try:
        code, output = source.run("member", "remove", 4)
    finally:
        source.cluster.node(4).start()
    assert (code != 0, "--yes" in output, "lone" in output) == (True, True, True), output
    source.cluster.settle(PATIENCE_S)
    until("nothing has changed", lambda: source.state() == before, PATIENCE_S)
    return source.shortfalls(KEYS)


COMMANDS = (
    back_up_without_a_key,
    restore_a_cluster,
    restore_the_past,
    restore_a_keyspace,
    restore_a_database,
    export_a_file,
    save,
    import_from_the_cluster,
    promote_a_standby,
    join_without_a_key,
    undo_a_drop,
    change_the_mode,
    remove_the_only_replica,
)
"""Each returns the shortfalls of its result that the operator did not choose."""


def test_copy_is_complete_and_protected_or_the_command_refuses(source, archive, tmp_path, subtests):
    """The rows share one test, so that one worker builds the cluster."""
    for command in COMMANDS:
        with subtests.test(command.__name__):
            (directory := tmp_path / command.__name__).mkdir()
            assert command(source, directory, archive) == set()
