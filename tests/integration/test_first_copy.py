"""The first copy of a follower sends the snapshot's runs, while clients keep writing to the source."""

import shutil
import time
from contextlib import ExitStack, closing
from random import Random

import pytest
from tests.support.import_sources import FAR_MS, contents, raw_client, source_cluster, source_server
from tests.support.waiting import until

import comity
from comity.ops.follow import reconcile
from comity.ops.follow.follower import Follower
from comity.ops.follow.psync.source import PsyncSource
from comity.ops.importer.aof.scratch import ScratchDatabase
from comity.ops.transfer.servers import source_options
from comity.ops.transfer.target import Target
from comity.store.rdb import runs

REDIS = shutil.which("redis-server")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(REDIS is None, reason="redis-server is not installed")]
KEYS = 300


def change(client, tag, random):
    key, other = (f"{{{tag}}}{random.randrange(KEYS + 50)}" for _ in range(2))
    choices = [("SET", other), ("DEL",), ("PEXPIREAT", FAR_MS), ("RENAME", other), ("HSET", other, 1)]
    name, *rest = random.choice(choices)
    client.pipeline(transaction=False).execute_command(name, key, *rest).execute(raise_on_error=False)


def catch_up(follower, source):
    now_ms = time.time() * 1000
    until("all changes have arrived", lambda: follower.turn(0.01) or source.position().as_of_ms > now_ms)


@pytest.mark.parametrize("is_cluster", [False, True], ids=["server", "cluster"])
def test_destination_gets_no_outdated_value_of_the_snapshot(tmp_path, monkeypatch, is_cluster):
    monkeypatch.setattr(runs, "RUN_KEYS", 70)
    monkeypatch.setattr(reconcile, "STEP_KEYS", 60)
    monkeypatch.setattr(ScratchDatabase, "cells", lambda *_: pytest.fail("the copy was read back"))
    random = Random(1)
    with ExitStack() as stack:
        enter = stack.enter_context
        ports = enter(source_cluster(REDIS)) if is_cluster else [enter(source_server(REDIS))]
        masters = {
            tag: raw_client(host="127.0.0.1", port=port) for tag, port in zip("bca", ports, strict=False)
        }
        for tag, client in masters.items():
            client.config_set("repl-diskless-sync-delay", 0)
            for number in range(KEYS):
                name, *rest = ("SET", number) if number % 2 else ("HSET", "field", number)
                client.execute_command(name, f"{{{tag}}}{number}", *rest)
            client.set(f"{{{tag}}}large", random.randbytes(20_000))
        store = enter(comity.open(str(tmp_path / "destination")))
        path = store.redis().connection_pool.connection_kwargs["path"]
        source = enter(closing(PsyncSource(source_options(f"redis://127.0.0.1:{ports[0]}"))))
        target = enter(closing(Target(source_options(f"unix://{path}"), waiting=pytest.fail)))
        follower, turns = Follower(source, target), 0
        until("the copy has begun", lambda: follower.turn(0.01) or follower.status().phase == "copying")
        while follower.status().phase != "following":
            for tag, client in [*masters.items()] * 10:
                change(client, tag, random)
            with monkeypatch.context() as paused:
                paused.setattr(reconcile.Reconciliation, "step", lambda _: ())
                catch_up(follower, source)
            follower.turn(0)
            turns += 1
        target.verify()
        assert (target.report.is_complete, turns > 2) == (True, True)
        wanted = {key: value for client in masters.values() for key, value in contents(client).items()}
        assert contents(enter(raw_client(unix_socket_path=path))) == wanted
