"""The monitoring commands (top, logs, alerts, debug bundle, probe) and tracing, against real nodes."""

import base64
import copy
import json
import subprocess
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict  # type: ignore[import-untyped]
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from tests.support.cli_output import run_in_process
from tests.support.faulty_nodes import PatchedNodes
from tests.support.local_cluster import COMITY
from tests.support.waiting import until
from tests.support.webhook_server import webhook_server

from comity.chaos.cluster import Cluster
from comity.checkers import Status, analyse, open_history

pytestmark = [pytest.mark.slow, pytest.mark.stable_leader]

STALE_READS = """
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.base import GroupHandle

apply, begin = LogReplica.apply, GroupHandle.__init__


def begin_weak(self, *given):
    begin(self, *given)
    self.level = "eventual"


def apply_late(self, now_ns, most):
    waits = self.leader != self.context.node and now_ns // 50_000_000 % 2
    return True if waits else apply(self, now_ns, most)


LogReplica.apply = apply_late
GroupHandle.__init__ = begin_weak
"""
"""Code that makes a node serve stale reads: it applies entries late and reads from its local state."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


def arguments_for(cluster: Cluster, *words: str) -> list[str]:
    urls = ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
    return [*words, "--url", f"redis://{urls}"]


def comity(cluster: Cluster, *words: str, code: int = 0) -> str:
    """Run a CLI command against the cluster, check its exit code and return its stdout."""
    done = run_in_process(*arguments_for(cluster, *words))
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def test_top_shows_every_node_and_keyspace(cluster: Cluster) -> None:
    def sample_of_healthy_nodes() -> Any:
        found = json.loads(comity(cluster, "top", "--once", "--json"))
        return all(each["state"] == "serves" for each in found["nodes"]) and found

    found = until("every node serves", sample_of_healthy_nodes)
    assert [each["node"] for each in found["nodes"]] == [1, 2, 3]
    assert [each["name"] for each in found["keyspaces"]] == ["default"]
    assert "healthy" in comity(cluster, "top", "--once")


def test_logs_merges_events_of_all_nodes_in_time_order(cluster: Cluster) -> None:
    events = [json.loads(line) for line in comity(cluster, "logs", "--json").splitlines()]
    assert {event["node"] for event in events} == {1, 2, 3}
    assert [event["at"] for event in events] == sorted(event["at"] for event in events)
    assert comity(cluster, "logs", "--log-level", "error") == ""
    assert "Connected to a quorum" in comity(cluster, "logs", "--since", "1h")


def test_alert_can_be_silenced_and_unsilenced(cluster: Cluster) -> None:
    def alerts(*words: str) -> str:
        """Return the output. A loaded machine can cause real alerts, which the exit code must reflect."""
        done = run_in_process(*arguments_for(cluster, "alerts", *words))
        is_quiet = "no active alerts" in done.stdout or '"alerts": []' in done.stdout
        assert done.returncode == (0 if is_quiet else 1), done.stdout + done.stderr
        return done.stdout

    assert "slow-disk is silenced until" in alerts("--silence", "slow-disk", "--for", "1h")
    assert list(json.loads(alerts("--json"))["silences"]) == ["slow-disk"]
    assert "slow-disk is silenced" not in alerts("--unsilence", "slow-disk")
    assert json.loads(alerts("--json"))["silences"] == {}
    comity(cluster, "alerts", "--silence", "slow-disks", code=2)


def test_debug_bundle_covers_all_nodes_and_omits_keys_and_secrets(cluster: Cluster, tmp_path: Path) -> None:
    with webhook_server() as (address, _), cluster.node(1).client(5.0) as client:
        url = address.replace("//", "//me:hunter2@")
        client.config_set("slowlog-log-slower-than", 0)
        client.set("patient:17", "secret diagnosis")
        client.config_set("comity-alert-to", url)
        client.config_set("comity-alert-to", "")
        client.config_set("comity-alert-to", url)
        comity(cluster, "debug", "bundle", "--output", str(tmp_path / "found.tar.gz"))
        client.config_set("comity-alert-to", "")
    with tarfile.open(tmp_path / "found.tar.gz") as archive:
        files = {entry.name: archive.extractfile(entry).read().decode() for entry in archive}  # type: ignore[union-attr]
    assert {name.split("/")[1] for name in files} == {"machine.json", "node-1", "node-2", "node-3"}
    text = "".join(files.values())
    assert "quorum reached" in text
    assert not any(word in text for word in ("patient:17", "diagnosis", "hunter2"))


def spans_of(received: Sequence[Any]) -> dict[str, tuple[str, str, str]]:
    """Map each exported span ID to (trace ID, parent ID, name), and validate the messages against the OTLP
    schema.
    """
    found = {}
    for message in copy.deepcopy(list(received)):
        for span in [
            span
            for part in message["resourceSpans"]
            for scope in part["scopeSpans"]
            for span in scope["spans"]
        ]:
            found[span["spanId"]] = (span["traceId"], span["parentSpanId"], span["name"])
            for each in (span, *span["links"]):
                for name in {"traceId", "spanId", "parentSpanId"} & each.keys():
                    # OTLP/JSON encodes IDs in hexadecimal, but the protobuf JSON parser expects base64.
                    each[name] = base64.b64encode(bytes.fromhex(each[name])).decode()
        ParseDict(message, ExportTraceServiceRequest())
    return found


def test_proxied_cross_shard_transaction_exports_one_span_tree() -> None:
    trace, parent = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
    # In the shared cluster, other tests would see the keyspaces, and errors once the collector is gone.
    with webhook_server() as (address, received), Cluster(3) as cluster:
        cluster.start()
        with cluster.node(1).client(10.0) as client:
            client.config_set("comity-traces-to", address)
            for name in ("one", "two"):
                cluster.change("KEYSPACE", "CREATE", name, "REPLICAS", "1")
        for node in cluster.nodes:
            with node.client(10.0) as client, client.pipeline(transaction=False) as commands:
                commands.execute_command("COMITY.TRACE", f"00-{trace}-{parent}-01")
                commands.mset({"one:a": "1", "two:b": "2"}).execute()

        def whole() -> list[str] | None:
            names = [name for of, _, name in spans_of(received).values() if of == trace]
            wanted = {"MSET": 3, "prepare": 6, "WAL write": 6, "proxy": 1}
            return names if all(names.count(name) >= count for name, count in wanted.items()) else None

        def is_one_tree() -> bool:
            found = {span: above for span, (of, above, _) in spans_of(received).items() if of == trace}
            return {above for above in found.values() if above not in found} == {parent}

        names = until("all steps of three transactions", whole)
        until("the parent of every span has arrived", is_one_tree)
    assert names.count("MSET") == 3


def test_probe_detects_node_that_serves_stale_reads(tmp_path: Path) -> None:
    with Cluster(3, network=PatchedNodes(range(1, 4), tmp_path, STALE_READS)) as cluster:
        cluster.start()
        command = arguments_for(cluster, "probe", "--rate", "100", "--keep", str(tmp_path))
        with subprocess.Popen([*COMITY, *command]) as probe, cluster.node(3).client(10.0) as client:

            def verdicts() -> list[bool]:
                status = json.loads(client.execute_command("COMITY.CLUSTER"))
                if status["leader"] == 2:  # It serves stale reads only as a follower.
                    run_in_process(*arguments_for(cluster, "member", "transfer", "1"))
                nodes = status["nodes"]
                return [each["holds"] for node in nodes for each in node.get("sight", {}).get("verdicts", ())]

            try:
                until("every node shows the violation", lambda: verdicts() == [False] * 3, 90)
            finally:
                probe.terminate()
        assert probe.returncode == 1
    history = min(tmp_path.glob("default-*.jsonl"))
    analysis = analyse(open_history(str(history)).history, "register", models=["linearizable"])
    assert analysis.models["linearizable"] is Status.VIOLATION
