"""Writes the output files of one simulation: reproducer, diagrams and client histories."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from comity.simulator.diagrams.layout import Window
    from comity.simulator.diagrams.recording import Recording
    from comity.simulator.settings import Case


def write_case(case: Case, folder: Path, program: str) -> dict[str, str]:
    """Write a simulation case's reproducer, diagrams and histories. Return their paths by label, and the
    replay command under "replay".
    """
    from comity.simulator.diagrams.recording import record
    from comity.simulator.settings import encode_case

    folder.mkdir(parents=True, exist_ok=True)
    file = folder / f"{case.mutant or case.protocol}-seed-{case.seed}.json"
    file.write_bytes(encode_case(case))
    recording = record(case)
    histories = write_histories(recording, file.with_suffix(".jsonl"))
    return {
        "case": str(file),
        "diagram": str(write_diagram(recording, file.with_suffix(".svg"))),
        "page": str(write_diagram(recording, file.with_suffix(".html"))),
        **{f"history of {level}": str(path) for level, path in histories.items()},
        "replay": f"{program} --replay {shlex.quote(str(file))}",
    }


def write_diagram(recording: Recording, path: Path, window: Window | None = None, title: str = "") -> Path:
    """Write an HTML page if the path ends in .html or .htm, and an SVG diagram otherwise."""
    from comity.simulator.diagrams.page import page
    from comity.simulator.diagrams.space_time import draw

    path.parent.mkdir(parents=True, exist_ok=True)
    made = page if path.suffix.lower() in (".html", ".htm") else draw
    path.write_text(made(recording, window, title), "utf-8", "replace")
    return path


def write_histories(recording: Recording, path: Path) -> dict[str, Path]:
    """Write one client history per consistency level, and return the paths by label."""
    from comity.checkers import write_history

    path.parent.mkdir(parents=True, exist_ok=True)
    files = {"linearizable clients": path}
    write_history(recording.history, path)
    for level, history in recording.levels.items():
        files[f"{level} clients"] = path.with_name(f"{path.stem}-{level}{path.suffix}")
        write_history(history, files[f"{level} clients"])
    return files
