"""A rolling upgrade from the last release to this version, back, and forward again, under load."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from tests.releases.old_sources import (
    FIRST,
    FORMATS,
    LAST,
    LAST_WITH_OLDER_FORMAT,
    environment_of,
)
from tests.releases.stored_data import assert_scrub_is_clean
from tests.support.cli_output import output_of, run_in_process
from tests.support.waiting import until
from tools.fixtures import workload
from tools.fixtures.connections import SocketConnection

from comity.chaos import guarantees
from comity.chaos.cluster import Cluster
from comity.chaos.upgrade import unpack_release
from comity.formats.versions import SUPPORTED

pytestmark = [pytest.mark.slow, pytest.mark.processes]

REPOSITORY = Path(__file__).parents[2]
KEYSPACES = ["raft", "chain", "ranged"]


def unpack_and_share(source: str, directory: Path) -> Path:
    """Build and check the wheel, but run the release's shared source, which is compiled and can be forked."""
    unpack_release(source, directory)
    return Path(environment_of(source)["PYTHONPATH"])


def chaos(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run the command in this process, so that the nodes start as forks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(REPOSITORY)
        patch.setenv("TMPDIR", str(directory))
        patch.setattr("tempfile.tempdir", str(directory))
        patch.setattr("comity.cli.chaos.unpack_release", unpack_and_share)
        return run_in_process("chaos", *options, "--history", directory / "history.jsonl")


@pytest.mark.soak_after_first
@pytest.mark.parametrize("pause_s", [0.2, guarantees.MEAN_PAUSE_S], ids=["paced", "saturated"])
def test_a_rolling_upgrade_and_rollback_under_load_lose_nothing(
    pause_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pause is that of the dozens of clients of other levels and modes. The main load is the default."""
    monkeypatch.setattr(guarantees, "MEAN_PAUSE_S", pause_s)
    options = ("--earlier", LAST, "--faults", "none", "--minutes", "0.05", "--seed", "1")
    done = chaos(tmp_path, *options, "--all-keyspaces", "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["status"], report["problems"]) == ("valid", [])
    assert report["faults"] == {"upgrade": 6, "roll back": 3, "finalize": 1}
    assert report["writes"]["acknowledged"] > 100
    assert report["writes"]["unaccounted"] == []
    assert len({digest for _, digest in report["digests"].values()}) == 1


def test_a_hold_outlasts_a_rollback_and_a_scrub_finds_the_replicas_of_both_releases_equal() -> None:
    """During the rollback, the earlier release leads and changes the catalogue."""
    earlier = Path(environment_of(LAST_WITH_OLDER_FORMAT)["PYTHONPATH"])

    def connect(node):
        return closing(SocketConnection(node.endpoint.redis_port))

    def write(generation, node, **options):
        with connect(node) as connection:
            workload.write([connection], KEYSPACES, generation, **options)

    def install(node, package, is_killed=False):
        (node.kill if is_killed else node.stop)()
        node.package = package
        node.start()
        cluster.wait_ready()

    def upgrade(verb, code=0):
        return output_of("upgrade", verb, "--url", first.endpoint.redis_address, code=code)

    with Cluster(3) as cluster:
        first, *others = cluster.nodes
        for node in cluster.nodes:
            node.package = earlier
        cluster.start()
        with connect(first) as connection:
            for keyspace in KEYSPACES:
                assert workload.create_keyspaces(connection, [keyspace])
                cluster.settle()
        write(1, first)
        assert "nothing was done" in upgrade("hold", code=1)
        install(others[0], None)  # This replica keeps the records that the earlier release has flushed.
        write(2, first)
        install(others[1], None, is_killed=True)  # This one replays what that release has logged.
        assert "is on hold" in upgrade("hold")
        install(first, None)
        assert "on hold" in upgrade("status")

        install(first, earlier)
        output_of("member", "transfer", first.number, "--url", first.endpoint.redis_address)
        until("the earlier release leads", lambda: cluster.leader() is first)
        with first.client() as client:
            for command in ("SET timeout 500", "SETON 1 timeout 600", "RESET 1 timeout", "RESET 0 timeout"):
                client.execute_command("CONFIG", *command.split())
            settings = json.loads(client.execute_command("CONFIG", "DESCRIBE"))
        assert not any(each["exceptions"] for each in settings.values())
        cluster.change("KEYSPACE", "CREATE", "orders")
        install(first, None)

        assert "on hold" in upgrade("finalize", code=1)
        assert {node.status()["format"] for node in cluster.nodes} == {FORMATS[LAST_WITH_OLDER_FORMAT]}
        upgrade("resume")
        until("the leader counts", lambda: "finalizes itself in 24 h 0 min" in upgrade("status"))
        assert f"format version {SUPPORTED.newest}" in upgrade("finalize")
        assert "nothing to finalize" in upgrade("hold", code=1)
        write(3, first, large=False)
        with ExitStack() as stack:
            assert_scrub_is_clean([stack.enter_context(connect(node)) for node in cluster.nodes])


def test_a_primary_waits_for_the_follower_and_then_for_the_format_of_its_standby(tmp_path: Path) -> None:
    released = environment_of(LAST_WITH_OLDER_FORMAT)

    def follow_until(awaited, environment):
        source, standby = (f"redis://{each.endpoints[0].redis_address}" for each in clusters)
        command = [
            sys.executable,
            "-m",
            "comity",
            "import",
            source,
            "--url",
            standby,
            "--follow",
            "--standby",
        ]
        with subprocess.Popen(command, env=os.environ | environment | {"TMPDIR": str(tmp_path)}) as follower:
            try:
                until(f"the primary waits for {awaited!r}", lambda: waits_for() == awaited, 60)
            finally:
                follower.terminate()

    def waits_for():
        return clusters[0].nodes[0].status()["upgrade"]["waits_for"]

    with Cluster(1) as primary, Cluster(1) as standby:
        clusters = primary, standby
        for cluster in clusters:
            (node,) = cluster.nodes
            node.package = Path(released["PYTHONPATH"])
            cluster.start()
            node.stop()
            node.package = None
            cluster.start()
        follow_until("an export or follower of an earlier release to end or be upgraded", released)
        follow_until("the standby to be upgraded and finalized", {})
        output_of("upgrade", "finalize", "--url", standby.endpoints[0].redis_address)
        follow_until("", {})


def test_a_rolling_upgrade_from_the_first_release_is_refused_with_advice(tmp_path: Path) -> None:
    done = chaos(tmp_path, "--earlier", FIRST)
    assert done.returncode == 2
    assert "stopping the whole cluster" in " ".join(done.stderr.split())
