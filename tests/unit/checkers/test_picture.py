"""SVG diagrams of histories: layout, numbering of the linearization and highlighting of violations."""

import io
import json
import random
import re
import xml.etree.ElementTree as ET
from collections.abc import Iterator
from contextlib import redirect_stdout
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
from tests.unit.checkers.registers.random_registers import random_history
from tests.unit.checkers.transactions import random_transactions

from comity.checkers import (
    Analysis,
    Event,
    EventType,
    History,
    Limits,
    Operation,
    Outcome,
    Status,
    analyse,
    freeze,
    write_history,
)
from comity.checkers.datatypes import REFUSED, Register
from comity.checkers.report.picture import MAX_OPERATIONS, picture, primary_violation
from comity.checkers.report.picture.arrows import Arrow, Box, route
from comity.checkers.report.picture.labels import CHARACTER_WIDTH, label_of
from comity.checkers.report.picture.order import order_of
from comity.cli.main import main

SVG = "{http://www.w3.org/2000/svg}"
HOSTILE = "</text><script>alert(1)</script>\x00\ud800&"


def history(*lines: str) -> History:
    """Parse events of the form "process type f key value", where a key or value of - means None."""
    events = []
    for line in lines:
        process, kind, f, key, value = line.split(" ", 4)
        parsed = None if value == "-" else freeze(json.loads(value))
        events.append(Event(int(process), EventType(kind), f, None if key == "-" else key, parsed))
    return History.of(events)


STALE = history(
    "0 invoke write x 1",
    "0 ok write x 1",
    "1 invoke read x -",
    "1 ok read x -",
    "2 invoke read x -",
    "2 ok read x 1",
)
SKEW = history(
    '0 invoke txn - [["r","x",null],["append","y",1]]',
    '1 invoke txn - [["r","y",null],["append","x",1]]',
    '0 ok txn - [["r","x",[]],["append","y",1]]',
    '1 ok txn - [["r","y",[]],["append","x",1]]',
)


def analysed(chosen: History, data_type: str) -> Analysis:
    return analyse(chosen, data_type, limits=Limits(clock_ns=lambda: 0))


def render(chosen: History, data_type: str = "register") -> ET.Element:
    return ET.fromstring(picture(chosen, analysed(chosen, data_type)))


def bars(root: ET.Element) -> Iterator[tuple[ET.Element, Box]]:
    """Yield each operation's SVG group with the bounding box of its bar."""
    for group in root.iter(f"{SVG}g"):
        title = group.find(f"{SVG}title")
        if title is None:
            continue
        bar = group.find(f"{SVG}rect")
        if bar is not None:
            x, y, width, height = (float(bar.attrib[name]) for name in ("x", "y", "width", "height"))
            yield group, Box(x, y, x + width, y + height)
        else:
            path = group.find(f"{SVG}path")
            assert path is not None
            numbers = [float(n) for n in re.findall(r"-?[\d.]+", path.attrib["d"])]
            right, top, left = numbers[:3]
            bottom = numbers[7] + 7
            yield group, Box(left - 7, top, right, bottom)


def labels(group: ET.Element) -> list[str]:
    return [t.text or "" for t in group.findall(f"{SVG}text") if t.get("class") == "label"]


def arrow_labels(root: ET.Element) -> list[str]:
    """Return the arrow labels, excluding the legend."""
    return [t.text or "" for t in root.findall(f"{SVG}text") if t.get("class") == "kind"]


def numbers(root: ET.Element) -> list[tuple[int, float, float]]:
    """Return (number, x, y) for each linearization marker."""
    found = [t for t in root.findall(f"{SVG}text") if t.get("class") == "number"]
    return sorted((int(t.text or ""), float(t.attrib["x"]), float(t.attrib["y"])) for t in found)


def histories() -> Iterator[tuple[History, str]]:
    for seed in range(60):
        yield random_history(seed), "register"
        yield random_history(seed, 14, reuse=True, quiesce=True), "register"
    for seed in range(40):
        yield random_transactions.random_history(random.Random(seed), "list-append"), "list-append"


@pytest.mark.slow
def test_every_label_fits_its_bar_and_no_two_bars_overlap() -> None:
    for chosen, data_type in histories():
        root = render(chosen, data_type)
        width, height = float(root.attrib["width"]), float(root.attrib["height"])
        boxes: list[Box] = []
        for group, box in bars(root):
            assert labels(group)
            for line in labels(group):
                assert CHARACTER_WIDTH * len(line) <= box.right - box.left
            assert not any(box.overlaps(other) for other in boxes)
            assert Box(0, 0, width, height).contains(box.left, box.top)
            assert Box(0, 0, width, height).contains(box.right, box.bottom)
            boxes.append(box)
        assert len(boxes) == len(chosen)


@pytest.mark.slow
def test_linearization_markers_increase_left_to_right_within_their_bars() -> None:
    seen = 0
    for chosen, data_type in histories():
        root = render(chosen, data_type)
        found = numbers(root)
        seen += len(found)
        assert [number for number, _, _ in found] == list(range(1, len(found) + 1))
        assert all(x <= later for (_, x, _), (_, later, _) in pairwise(found))
        boxes = [box for _, box in bars(root)]
        for _, x, y in found:
            assert any(box.left < x < box.right and abs(y - box.top) < 6 for box in boxes)
    assert seen > 200


@pytest.mark.slow
def test_the_order_of_a_linearizable_history_is_a_linearization() -> None:
    seen = 0
    for seed in range(400):
        chosen = random_history(seed)
        order = order_of(Register(), chosen)
        if analyse(chosen, "register", models=["linearizable"]).status is Status.VIOLATION:
            assert not order
            continue
        seen += 1
        placed = {o.index for o in order}
        assert {o.index for o in chosen.operations if o.outcome is Outcome.OK} <= placed
        states: dict[object, object] = {}
        for place, o in enumerate(order):
            assert not any(before(later, o) for later in order[place + 1 :])
            states[o.key] = Register().step(states.get(o.key), o)
            assert states[o.key] is not REFUSED
    assert seen > 50


def before(first: Operation, second: Operation) -> bool:
    ended = first.completed if first.outcome is Outcome.OK else None
    return ended is not None and ended < second.invoked


def test_stuck_operation_is_highlighted_and_longest_valid_order_is_numbered() -> None:
    root = render(STALE)
    stuck = [labels(group) for group, _ in bars(root) if "stuck" in group.get("class", "").split()]
    assert stuck == [["read x → nil"]]
    assert len(numbers(root)) == 1
    assert len([c for c in root.findall(f"{SVG}circle") if c.get("class") == "cross"]) == 1


def test_dependency_cycle_is_highlighted_with_labelled_arrows() -> None:
    root = render(SKEW, "list-append")
    assert arrow_labels(root) == ["rw", "rw"]
    marked = [labels(group) for group, _ in bars(root) if group.get("class") == "marked"]
    assert marked == [["r x []  append y 1"], ["r y []  append x 1"]]
    words = " ".join(root.itertext())
    assert "write-skew" in words
    assert "B overwrites what A read" in words


def test_unknown_and_failed_outcomes_have_distinct_styles() -> None:
    chosen = history(
        "0 invoke write x 1",
        "0 info write x -",
        "1 invoke write x 2",
        "1 fail write x 2",
        "2 invoke write x 3",
    )
    classes = {labels(group)[0]: group.get("class", "") for group, _ in bars(render(chosen))}
    assert classes == {"write x 1": "info", "write x 2": "fail", "write x 3": "info"}
    words = " ".join(render(chosen).itertext())
    assert "no reply" in words
    assert "outcome unknown" in words
    assert "failed (no effect)" in words


@pytest.mark.slow
def test_long_history_is_trimmed_to_witness_and_context() -> None:
    lines = []
    for number in range(2000):
        lines += [f"0 invoke write x {number}", f"0 ok write x {number}"]
    lines[2001:2001] = ["1 invoke read x -", "1 ok read x 3"]
    chosen = history(*lines)
    root = render(chosen)
    shown = [labels(group) for group, _ in bars(root)]
    assert ["read x → 3"] in shown or ["read x", "→ 3"] in shown
    assert len(shown) <= MAX_OPERATIONS
    assert "of 2,001 operations" in " ".join(root.itertext())
    assert ["write x", "3"] in shown
    assert "operations omitted" in " ".join(root.itertext())
    valid = history(*lines[:2000])
    assert len(list(bars(render(valid)))) == MAX_OPERATIONS


def test_fault_labels_are_drawn_in_order_without_overlap() -> None:
    events = [*STALE.events()]
    events.insert(2, Event("nemesis", EventType.INFO, "partition"))
    events.insert(3, Event("nemesis", EventType.INFO, "heal"))
    root = render(History.of(events))
    words = [t for t in root.findall(f"{SVG}text") if t.get("class") == "faultword"]
    assert [t.text for t in words] == ["partition", "heal"]
    assert float(words[1].attrib["x"]) - float(words[0].attrib["x"]) > CHARACTER_WIDTH * len("partition")


def test_single_verdict_empty_history_and_unknown_result_can_be_drawn() -> None:
    analysis = analysed(SKEW, "list-append")
    verdict = primary_violation(analysis)
    assert verdict is not None
    root = ET.fromstring(picture(SKEW, verdict, title="Skewed"))
    assert "Skewed" in " ".join(root.itertext())
    assert arrow_labels(root) == ["rw", "rw"]
    assert list(bars(render(History.of([])))) == []
    unknown = analyse(STALE, "register", models=["sequential"], limits=Limits(time_ns=-1))
    assert "sequential unknown" in " ".join(ET.fromstring(picture(STALE, unknown)).itertext())


def test_svg_is_self_contained_and_escapes_values() -> None:
    operations = [
        msgspec.structs.replace(
            o, key=HOSTILE, value=HOSTILE if o.value else None, process=HOSTILE + str(o.index)
        )
        for o in STALE.operations
    ]
    hostile = History(operations, (), STALE.event_count)
    text = picture(hostile, analysed(hostile, "register"), title=HOSTILE)
    root = ET.fromstring(text)
    assert not list(root.iter(f"{SVG}script"))
    assert "http" not in text.replace("http://www.w3.org/2000/svg", "")
    assert text == picture(hostile, analysed(hostile, "register"), title=HOSTILE)


@pytest.mark.parametrize(
    ("value", "label"),
    [
        (None, "read k → nil"),
        ([1, 2], "read k → [1 2]"),
        (list(range(5000)), "read k → [… 4997 4998 4999]"),
        ({"a": 1}, "read k → {a 1}"),
        ("two words", 'read k → "two words"'),
        ("x" * 900, "read k → " + "x" * 19 + "…"),
    ],
)
def test_long_values_are_abbreviated_in_labels(value: object, label: str) -> None:
    events = [Event(0, EventType.INVOKE, "read", "k"), Event(0, EventType.OK, "read", "k", value)]
    chosen = History.of([events[0], msgspec.structs.replace(events[1], value=freeze(value))])
    assert label_of(chosen.operations[0], narrow=False) == [label]


def test_arrow_labels_do_not_overlap() -> None:
    boxes = {n: Box(60 + 200 * (n % 3), 100 * n, 220 + 200 * (n % 3), 100 * n + 30) for n in range(4)}
    arrows = [Arrow(a, b, "real-time") for a in boxes for b in boxes if a != b]
    routes = route(arrows[:8], boxes)
    placed = [way.label_box for way in routes]
    assert len(placed) == 8
    for place, chip in enumerate(placed):
        assert not any(chip.overlaps(other) for other in placed[:place])
        assert not any(chip.overlaps(box) for box in boxes.values())


def test_cli_writes_svg_and_prints_its_path(tmp_path: Path) -> None:
    file, svg = tmp_path / "h.jsonl", tmp_path / "h.svg"
    write_history(STALE, file)
    output = io.StringIO()
    with redirect_stdout(output), pytest.raises(SystemExit) as ended:
        main(["check", str(file), "--svg", str(svg)])
    assert ended.value.code == 1
    assert str(svg) in output.getvalue()
    assert len(list(bars(ET.fromstring(svg.read_text(encoding="utf-8"))))) == 3
