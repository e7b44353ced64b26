"""Every log event has a plain message, and planned changes are not logged as warnings."""

import io
import json
import re
from pathlib import Path

import pytest
from tests.support.memory_cluster import Cluster

from comity.observe.log import EventLog, level_of
from comity.observe.messages import message_of, shown_subject

INTERFACES = Path(__file__).resolve().parents[3] / "docs" / "reference" / "public-interfaces.md"
VARIABLE_PARTS = {
    "*.dropped": ("raft", "primary_backup"),
    "member *": ("alive", "suspect", "dead"),
    "move *": ("sealed", "switched", "opened again", "is over", "begins anew", "given up"),
}


def line(style: str, event: str, **fields: object) -> str:
    stream = io.StringIO()
    EventLog("info", style, stream).emit(level_of(event, fields), event, 0, **fields)
    return stream.getvalue()


def problems(cluster: Cluster) -> list[str]:
    return [event for _, event, fields in cluster.notes if level_of(event, fields) != "info"]


def test_every_documented_event_has_a_message() -> None:
    section = INTERFACES.read_text().partition("\n## Log events\n")[2].partition("\n## ")[0]
    names = re.findall(r"^- `(.+)`$", section, re.MULTILINE)
    assert "host started" in names
    events = [name.replace("*", part) for name in names for part in VARIABLE_PARTS.get(name, ("*",))]
    assert [event for event in events if message_of(event, {}) == event] == []


def test_json_has_the_event_name_and_the_message() -> None:
    record = json.loads(line("json", "peer lost", peer=2))
    assert (record["event"], record["message"]) == ("peer lost", "Lost the connection to a peer")


def test_text_shows_the_message_and_no_internal_shard_name() -> None:
    text = line("console", "keyspace has a leader", keyspace="orders:2", leader=1)
    assert text.endswith(" info    Leader elected keyspace=orders shard=2 leader=1\n")
    assert shown_subject("keyspace orders:2") == "keyspace orders (shard 2)"


def test_a_dropped_message_is_explained_and_keeps_its_released_reason() -> None:
    fields = {"message_type": "Vote", "reason": "a term ahead of time"}
    assert "is implausibly high" in line("console", "raft.dropped", **fields)
    record = json.loads(line("json", "raft.dropped", **fields))
    assert (record["message"], record["reason"]) == ("Vote", "a term ahead of time")
    assert "stale or invalid" in line("console", "plugin.dropped", reason="its own reason")


def test_a_field_named_level_does_not_break_the_log() -> None:
    """`redis.log` in a script passes a field named `level`."""
    assert json.loads(line("json", "script says", level=3, text="hello"))["text"] == "hello"


@pytest.mark.slow
@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("size", [1, 3, 5])
def test_a_normal_start_logs_no_warning(size: int) -> None:
    cluster = Cluster(size)
    cluster.elect()
    cluster.run(3000)
    assert problems(cluster) == []


def test_a_leadership_transfer_is_no_warning_but_a_later_crash_is() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    cluster.run(500)
    cluster.hosts[old].router.transfer_leaderships()
    cluster.run(500)
    new = cluster.elect()
    assert new != old
    lost = [fields for _, event, fields in cluster.notes if event == "keyspace has no leader"]
    assert {message_of("keyspace has no leader", each) for each in lost} == {
        "Leadership transfer in progress"
    }
    assert problems(cluster) == []
    cluster.kill(new)
    cluster.elect()
    assert problems(cluster).count("keyspace has no leader") == 2
