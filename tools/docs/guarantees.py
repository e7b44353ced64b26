"""Generate the tables of docs/reference/test-evidence.md that list what the generated workload allows.

python tools/docs/guarantees.py            # write the page
python tools/docs/guarantees.py --check    # exit with 1 if it is out of date
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from pathlib import Path

from comity.formats.versions import REQUIRES_FINALIZE
from comity.node.clients.error_texts import ERROR_TEXTS
from comity.protocols.engine.core import NO_TRANSACTIONS, too_many_rows
from comity.simulator.commands import differences
from comity.simulator.commands.forms import DATA_COMMANDS
from comity.simulator.model import allowed

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "test-evidence.md"

CAUSES = {
    allowed.FAULTS: "a node, link or disk fails",
    allowed.MIGRATION: "keys migrate",
    allowed.UPGRADE: "an upgrade is not finalized",
    allowed.KILLS: "a script is killed",
    allowed.LONG_SCRIPTS: "a script runs long",
    allowed.RESTARTS: "no reachable node has the script",
    allowed.CONTENTION: "conflicts outlast the request deadline",
    allowed.SHARDS: "a database has several shards or keyspaces",
    allowed.BACKEND: "a keyspace is in an external backend",
    allowed.BACKEND_FAULTS: "a backend fails",
    allowed.SMALL_BACKEND: "a backend has small transactions",
    allowed.BASIC_BACKEND: "a backend's driver has no transactions",
}
ERRORS_IN_PARTS = (
    f"ERR … {REQUIRES_FINALIZE}",
    f"ERR … {too_many_rows(0).replace(' 0 ', ' … ')}",
    f"ERR … {NO_TRANSACTIONS}",
)
"""The errors that are put together at run time, and so are not among `ERROR_TEXTS`."""


def code(texts: Iterable[str], separator: str = ", ") -> str:
    """Return the texts as a list of code spans."""
    return separator.join(f"`` {text} ``" if "`" in text else f"`{text.strip()}`" for text in texts)


def command_names(commands: str) -> str:
    """Return the first cell of a difference's row."""
    if commands == differences.ERRORS:
        return "All"
    if set(commands.split()) == {name for name, each in DATA_COMMANDS.items() if each.group == "sorted-set"}:
        return "Sorted set commands"
    return code(commands.split())


def difference_rows() -> list[str]:
    """Return a row for each way in which a reply may differ."""
    return [f"| {command_names(each.commands)} | {each.reason} |" for each in differences.ALLOWED]


def messages_with(fragment: str) -> list[str]:
    """Return the errors that contain a fragment, without their advice. An error code stands for itself."""
    if fragment.isupper():
        return [fragment]
    texts = (text for text in (*ERROR_TEXTS, *ERRORS_IN_PARTS) if fragment in text)
    found = [re.split(r": |\. |, because |, and |, so it supports|; run", text)[0] for text in texts]
    if not found:
        raise ValueError(f"no error contains {fragment!r}; run python -m tools.error_texts")
    return found


def refusal_rows() -> list[str]:
    """Return the errors that Redis would not give, with a row for each set of causes."""
    texts: dict[str, list[str]] = {}
    for refusal in allowed.REFUSALS:
        conjunction = ", and " if refusal.needs_all else ", or "
        condition = conjunction.join(CAUSES[cause] for cause in refusal.causes) or "always"
        texts.setdefault(condition.capitalize(), []).extend(messages_with(refusal.text.decode()))
    return [f"| {condition} | {code(each, '<br>')} |" for condition, each in texts.items()]


def with_rows(page: str, header: str, rows: list[str]) -> str:
    """Return the page with new rows in the table that has this header."""
    before, after = page.split(f"{header}\n|---|---|\n")
    return "\n".join([f"{before}{header}", "|---|---|", *rows, re.sub(r"\A(\|.*\n)*", "", after)])


def main() -> int:
    """Write the page, or check it."""
    old = PAGE.read_text()
    new = with_rows(old, "| Commands | Difference |", difference_rows())
    new = with_rows(new, "| Possible when | The error begins with |", refusal_rows())
    if "--check" not in sys.argv:
        PAGE.write_text(new)
        return 0
    print("up to date" if new == old else f"{PAGE} is out of date; run python tools/docs/guarantees.py")
    return int(new != old)


if __name__ == "__main__":
    sys.exit(main())
