"""Generate the pictures and marked sections of the consistency anomalies page from docs/tour/*.jsonl.

    python tools/docs/anomalies.py            # write them
    python tools/docs/anomalies.py --check    # list outdated files and exit with 1

Only the text between markers is generated. Each picture takes the title of the section that contains its
marker.
"""

import contextlib
import os
import re
import sys
from pathlib import Path

from comity.checkers import Analysis, Reading, Verdict, analyse, open_history
from comity.checkers.report.picture import picture

ROOT = Path(__file__).resolve().parents[2]
HISTORIES = Path("docs/tour")
PICTURES = Path("docs/images/tour")
PAGE = Path("docs/learning/consistency-anomalies.md")

ABOUT = {"05-answer-before-question": "causal"}
"""The violated model that a history's picture illustrates, if it is not the weakest one."""

BLOCK = re.compile(
    r"(?P<begin><!-- make docs: (?P<name>[^>]+?) -->\n).*?(?P<end><!-- end -->\n)",
    re.DOTALL,
)
HEADING = re.compile(r"^## (?P<title>.+)$", re.MULTILINE)


def made() -> dict[Path, str]:
    """Return the content of every generated file by path. Raise `ValueError` if markers and histories do not
    match.
    """
    with contextlib.chdir(ROOT):
        text = PAGE.read_text(encoding="utf-8")
        names = sorted(path.stem for path in HISTORIES.glob("*.jsonl"))
        marked = [match["name"] for match in BLOCK.finditer(text)]
        if sorted(marked) != names:
            raise ValueError(f"{PAGE} has markers for {marked}, there are histories {names}")
        files: dict[Path, str] = {}
        blocks = {}
        for match in BLOCK.finditer(text):
            name = match["name"]
            title = HEADING.findall(text, 0, match.start())[-1]
            reading, analysis = judged(name)
            files[PICTURES / f"{name}.svg"] = picture(
                reading.history,
                analysis,
                verdict=about(name, analysis),
                title=title,
                semantics=reading.semantics,
            )
            blocks[name] = block(name, title)
        files[PAGE] = BLOCK.sub(lambda match: match["begin"] + blocks[match["name"]] + match["end"], text)
        return files


def judged(name: str) -> tuple[Reading, Analysis]:
    """Read a history and check it against every model. None has final reads."""
    reading = open_history(str(HISTORIES / f"{name}.jsonl"))
    assert reading.data_type is not None
    return reading, analyse(
        reading.history, reading.data_type, semantics=reading.semantics, convergence=False
    )


def about(name: str, analysis: Analysis) -> Verdict | None:
    """Return the verdict to illustrate, or None for the default."""
    model = ABOUT.get(name)
    return next((verdict for verdict in analysis.verdicts if verdict.model == model), None)


def block(name: str, title: str) -> str:
    """Return the Markdown for a history's picture."""
    there = os.path.relpath(PICTURES / f"{name}.svg", PAGE.parent)
    return f"\n![{title}]({there})\n\n"


def stale(files: dict[Path, str]) -> list[Path]:
    """Return the outdated files, and the pictures whose histories no longer exist."""
    there = {path.relative_to(ROOT) for path in (ROOT / PICTURES).glob("*.svg")}
    changed = [
        path
        for path, text in files.items()
        if not (ROOT / path).is_file() or (ROOT / path).read_text(encoding="utf-8") != text
    ]
    return [*changed, *sorted(there - files.keys())]


def main(arguments: list[str]) -> int:
    """Update the outdated files, or with --check only list them."""
    files = made()
    paths = stale(files)
    if arguments == ["--check"]:
        for path in paths:
            print(f"{path} is out of date: run make docs")
        return 1 if paths else 0
    for path in paths:
        if path in files:
            (ROOT / path).parent.mkdir(parents=True, exist_ok=True)
            (ROOT / path).write_text(files[path], encoding="utf-8")
        else:
            (ROOT / path).unlink()
        print(path)
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
