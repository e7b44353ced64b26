"""Writes a run's output directory. The HTML report is self-contained, has no script, and escapes program
output.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from importlib.resources import files
from pathlib import Path
from urllib.parse import quote

import msgspec

from comity.checkers import Operation, Status, Verdict, write_history
from comity.checkers.report.html import write_page
from comity.checkers.report.picture import picture
from comity.workbench import pictures
from comity.workbench.result import Result

PAGE = "report.html"
"""The file name of the HTML report."""
TITLE_CHARACTERS = 120
HEADLINES = {
    "valid": ("The guarantee was satisfied", "valid"),
    "violation": ("The guarantee was violated", "violation"),
    "misbehaved": ("The program misbehaved", "violation"),
    "unknown": ("Undecided", "unknown"),
    "untested": ("The guarantee was not tested", "unknown"),
}
"""The headline and its CSS class for each status of a result."""
STYLE = """
main{max-width:1156px}main>svg,main>img{display:block;max-width:100%;height:auto;margin:0 0 22px}
pre{font:13px/1.5 var(--mono);white-space:pre-wrap;overflow-wrap:anywhere}a{color:var(--accent)}
.tables{display:grid;grid-template-columns:repeat(auto-fit,minmax(300px,1fr));gap:0 18px}
table{width:100%;border-collapse:collapse;font-size:13.5px;margin-bottom:14px}
td,th{text-align:right;padding:2px 0 2px 8px;border-bottom:1px solid var(--line)}
td:first-child,th:first-child{text-align:left;padding-left:0}summary{cursor:pointer}
"""
"""CSS added to the stylesheet of the checkers' report."""


def write(result: Result, folder: Path) -> None:
    """Write all output files except the node logs, which already exist. Raises `OSError`."""
    (folder / "result.json").write_text(json.dumps(result.to_json(), indent=1) + "\n")
    write_history(result.history, folder / "history.jsonl")
    with (folder / "messages.jsonl").open("wb") as file:
        for message in result.messages:
            file.write(
                msgspec.json.encode(msgspec.structs.replace(message, line=msgspec.Raw(message.line))) + b"\n"
            )
    if (analysis := result.judgement.analysis) is not None:
        write_page(folder / "history.html", result.program, result.history, analysis)
    why, witness = "", []
    if result.judgement.status is Status.VIOLATION:
        verdict = result.judgement.verdicts[0]
        witness = _key_operations(verdict)
        # A custom checker has no model name, and a long read does not show what it is missing.
        if analysis is None:
            verdict = msgspec.structs.replace(verdict, model="as guaranteed")
        why = picture(
            result.history,
            verdict,
            title="" if analysis is not None else result.explanation[:TITLE_CHARACTERS],
        )
        (folder / "why.svg").write_text(why, encoding="utf-8")
    names = sorted(path.name for path in folder.iterdir() if path.is_file())
    (folder / PAGE).write_text(
        "\n".join(_page(result, why, witness, names)), encoding="utf-8", errors="replace"
    )


def _key_operations(verdict: Verdict) -> list[Operation]:
    """Return the one or two operations of a violation that the plots highlight."""
    return list(verdict.stuck or [edge.source for edge in verdict.cycle] or verdict.witness)[-2:]


def _page(result: Result, why: str, witness: Sequence[Operation], names: Sequence[str]) -> Iterator[str]:
    """Yield the parts of the HTML page. `why` is the SVG picture of the violation, or "", and `names` are the
    files to link.
    """
    headline, tone = HEADLINES[result.status]
    lead, _, more = result.explanation.partition("\n")
    style = (files("comity.checkers.report") / "page.css").read_text(encoding="utf-8") + STYLE
    yield '<!doctype html><html lang="en"><meta charset="utf-8">'
    yield '<meta name="viewport" content="width=device-width">'
    yield f"<title>{escape(result.workload)}: {result.status}</title><style>{style}</style><main>"
    yield f'<div class="over"><b>comity workbench</b> {escape(result.workload)}'
    yield f'<span class="file">{escape(result.program)}</span></div>'
    yield f'<h1 class="{tone}">{headline}</h1><p id="lead">{escape(lead)}</p>'
    if more:
        yield f'<pre class="panel">{escape(more)}</pre>'
    yield f"<p>Seed {result.settings.seed}. {escape(' '.join(result.assumptions))}</p>"
    yield '<p id="facts">' + "".join(f'<a href="{quote(name)}">{escape(name)}</a>' for name in names) + "</p>"
    if why:  # Embed it as an image, so that its styles stay separate from the page's.
        yield f'<img alt="Operations involved in the violation" src="data:image/svg+xml,{quote(why)}">'
    operations = result.history.operations
    if operations:
        yield pictures.latencies(result, witness)
    if witness or result.valid:
        yield from (pictures.message_diagram(result, each) for each in witness or operations[:1])
    else:
        yield pictures.message_diagram(result, None)
    if (kept := len(result.messages)) < result.figures["messages"]:
        yield f"<p>Only the first {kept:,} messages were recorded. Use a shorter run to see them all.</p>"
    yield from _tables(result)
    if others := result.judgement.verdicts[1:]:
        yield _details_element("Other findings", "\n\n".join(verdict.explanation for verdict in others))
    for node, log in result.logs.items():
        if log:
            yield _details_element(f"Standard error of {node} (last lines)", log)
    yield "</main></html>"


def _tables(result: Result) -> Iterator[str]:
    outcomes = [(f, *counts.values()) for f, counts in result.outcomes.items()]
    faults = [
        (f"{event.f} {event.value or ''}", f"{(event.time or 0) / 1e9:.2f}")
        for _, event in result.history.faults
    ]
    panels = (
        _table(("Requests", "ok", "failed", "unknown"), outcomes)
        + _table(("Errors", ""), result.errors.items())
        + _table(("First faults", "time (s)"), faults[:10]),
        _table(
            ("Statistics", ""),
            ((name.replace("_", " "), f"{value:,}") for name, value in result.figures.items()),
        ),
        _table(("Options", ""), result.options.items()),
    )
    yield (
        '<div class="tables">'
        + "".join(f'<div class="panel">{each}</div>' for each in panels if each)
        + "</div>"
    )


def _table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    body = "".join("<tr>" + "".join(f"<td>{escape(str(cell))}" for cell in row) for row in rows)
    return body and f"<table><tr><th>{'<th>'.join(heads)}{body}</table>"


def _details_element(summary: str, text: str) -> str:
    return f"<details><summary>{escape(summary)}</summary><pre>{escape(text)}</pre></details>"
