"""A self-contained HTML page with an interactive diagram of a simulation."""

import json
from html import escape
from importlib.resources import files
from string import Template
from typing import Any

from comity.simulator.diagrams.layout import Window
from comity.simulator.diagrams.recording import Recording
from comity.simulator.diagrams.space_time import OUTCOME_LABELS, Drawing, client_name
from comity.simulator.runtime.message_names import to_display_json


def page(recording: Recording, window: Window | None = None, title: str = "") -> str:
    """Render a recording as HTML. "<" is escaped in the embedded JSON, so that data cannot inject tags."""
    drawing = Drawing(recording, window, title, wide=True)
    violation = recording.result.violation
    steps = _steps(drawing)
    data = {
        "nodes": recording.case.nodes,
        "top": drawing.top - 6,
        "bottom": drawing.axis_y,
        "steps": steps,
        "frames": [
            {
                "nodes": [each.source, each.target],
                "description": drawing.describe(each),
                "messages": each.messages or [(each.words, {})],
            }
            for each in drawing.frames
        ],
    }
    return Template(files("comity.simulator.diagrams").joinpath("page.html").read_text("utf-8")).substitute(
        title=escape(drawing.title),
        diagram=drawing.svg(),
        verdict=escape(f"{violation.kind}: {violation.detail}" if violation else "No violations found."),
        data=json.dumps(data, separators=(",", ":")).replace("<", "\\u003c"),
    )


def _steps(drawing: Drawing) -> list[dict[str, Any]]:
    """Return the diagram's events in time order, each with the replica statuses changed since the
    one before.
    """
    recording = drawing.recording
    found: list[tuple[int, int, str, str]] = []
    for time_ns, node, what in recording.events:
        found.append((time_ns, node, "", f"node {node}: {what}" if node else what))
    found += [
        (each.start_ns, each.node, "", f"node {each.node} {each.words}") for each in recording.leader_spans
    ]
    for number, frame in enumerate(drawing.frames):
        fate = " (lost)" if drawing.is_lost(frame) else ""
        sends = f"node {frame.source} sends {frame.words} to node {frame.target}{fate}"
        found.append((frame.sent_ns, frame.source, f"m{number}", sends))
        if not fate:
            gets = f"node {frame.target} receives {frame.words} from node {frame.source}"
            found.append((frame.arrival_ns, frame.target, f"m{number}", gets))
    for number, each in enumerate(drawing.operations):
        who, answer = client_name(each.client), each.answer or OUTCOME_LABELS[each.outcome]
        found.append(
            (each.start_ns, each.node, f"o{number}", f"{who} sends to node {each.node}: {each.words}")
        )
        verdict = ", which violates the consistency model" if each.violates else ""
        found.append((each.end_ns, each.node, f"o{number}", f"{who}: {each.words} → {answer}{verdict}"))
    steps, coming = [], recording.statuses[::-1]
    for time_ns, node, part, words in sorted(found, key=lambda step: step[0]):
        if drawing.start_ns <= time_ns <= drawing.end_ns:
            statuses = {}
            while coming and coming[-1][0] <= time_ns:
                _, of, status = coming.pop()
                statuses[of] = to_display_json(status)
            when = {"ms": drawing.ms(time_ns), "x": round(drawing.x(time_ns), 1)}
            steps.append({**when, "node": node, "part": part, "words": words, "statuses": statuses})
    return steps
