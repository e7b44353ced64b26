from collections import Counter
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from comity.simulator.diagrams.layout import Window, thin_frames, window_of
from comity.simulator.diagrams.recording import Frame, Recording, record
from comity.simulator.diagrams.space_time import draw
from comity.simulator.errors import Violation
from comity.simulator.generate import case_of, run_case
from comity.simulator.settings import Case, Client, Fault, Operation, Settings


@pytest.fixture(scope="module")
def recording() -> Recording:
    operations = tuple(
        Operation(at_ms=at, client=0, kind="set", key="a<b", value=f"v{at}") for at in range(300, 2000, 100)
    )
    return record(
        Case(
            seed=1,
            nodes=3,
            duration_ms=2_500,
            settings=Settings(latency_us=5_000, loss=0.05),
            faults=(
                Fault(at_ms=800, kind="crash-leader", nodes=(1,), duration_ms=300),
                Fault(at_ms=1_400, kind="isolate", nodes=(3,), duration_ms=300),
                Fault(at_ms=1_900, kind="pause", nodes=(2,), duration_ms=200),
            ),
            clients=(Client(number=0, node=1),),
            operations=operations,
        )
    )


@pytest.mark.slow
def test_recording_does_not_change_result() -> None:
    case = case_of(3, nodes=3, duration_ms=2_000)
    assert record(case).result == run_case(case)


@pytest.mark.slow
def test_recording_captures_leaders_frames_faults_and_operations(recording: Recording) -> None:
    assert len(recording.leader_spans) >= 2
    assert recording.leader_spans[0].end_ns > 0, "the leader's span ends at its crash"
    assert {"vote", "append", "heartbeat"} <= {frame.kind for frame in recording.frames}
    assert [absence.node for absence in recording.isolations] == [3]
    assert recording.isolations[0].start_ns == 1_400_000_000
    assert sum(each.client == 0 for each in recording.operations) == 17
    assert all(each.outcome for each in recording.operations)


def test_diagram_is_valid_svg_and_shows_events(recording: Recording) -> None:
    svg = draw(recording, Window(0, 2_600), title="1 < 2 & so on")
    root = ElementTree.fromstring(svg)
    words = " ".join(text for text in root.itertext() if text.strip())
    for expected in (
        "1 < 2 & so on",
        "node 3",
        "leads term",
        "crash",
        "restart",
        "paused",
        "partitioned",
        "client 0",
        "lost",
    ):
        assert expected in words
    assert "set a<b" in words
    assert len(svg) < 200_000


def test_window_limits_diagram_to_its_time_range(recording: Recording) -> None:
    narrow = draw(recording, Window(100, 200))
    assert "crash" not in narrow
    assert len(narrow) < len(draw(recording, Window(0, 2_600))) / 3
    with pytest.raises(ValueError, match="is empty"):
        Window(200, 100)


def test_chosen_window_is_around_the_second_election(recording: Recording) -> None:
    window = window_of(recording)
    assert window.start_ms < 800 < window.end_ms


@pytest.mark.slow
def test_busy_diagrams_stay_small() -> None:
    svg = draw(record(case_of(4, duration_ms=3_000)), Window(0, 3_000))
    ElementTree.fromstring(svg)
    assert len(svg) < 200_000
    assert "more omitted" in svg


def test_thinning_drops_heartbeats_first() -> None:
    frames = [
        Frame(1, 2, at, at + 1, "heartbeat" if at % 2 else "vote" if at % 100 == 0 else "append", "")
        for at in range(1_000)
    ]
    priority = ["vote", "append", "heartbeat"]
    kinds = Counter(frame.kind for frame in thin_frames(frames, 700, priority))
    assert kinds == {"heartbeat": 200, "append": 490, "vote": 10}
    kinds = Counter(frame.kind for frame in thin_frames(frames, 100, priority))
    assert kinds == {"append": 90, "vote": 10}
    assert thin_frames(frames, 5_000, priority) == frames


def test_heading_shows_error_message_of_traceback(recording: Recording) -> None:
    frames = '  File "own.py", line 3, in append\n    self.logg\n' * 8
    detail = f"Traceback (most recent call last):\n{frames}ValueError: one line\nand another\n"
    result = replace(recording.result, violation=Violation(kind="exception", detail=detail))
    assert "exception: ValueError: one line and another" in draw(replace(recording, result=result))
