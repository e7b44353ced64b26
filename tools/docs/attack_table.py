"""The table of attacks in docs/operating/threat-model.md, from the docstrings of the tests that try them.

python tools/docs/attack_table.py            # write it
python tools/docs/attack_table.py --check    # exit status 1 where it is not up to date
"""

from __future__ import annotations

import ast
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/operating/threat-model.md"
TESTS = ROOT / "tests/unit/security"
BEGIN, END = "<!-- attacks: made by tools/docs/attack_table.py -->\n", "<!-- end -->"
ABOUT = {
    "rights": "beyond one's rights",
    "logins": "before a login",
    "ports": "on the ports",
    "records": "on records",
}


def attacks() -> list[tuple[str, str, str]]:
    """(what it is about, the attack, the test) of each that has a docstring."""
    found = []
    for path in sorted(TESTS.glob("test_attacks_on_*.py")):
        about = ABOUT[path.stem.removeprefix("test_attacks_on_")]
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if (
                isinstance(node, ast.FunctionDef)
                and node.name.startswith("test_")
                and ast.get_docstring(node)
            ):
                text = " ".join((ast.get_docstring(node) or "").split())
                found.append((about, text, node.name))
    return found


def main() -> int:
    """0 where the page is up to date."""
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(BEGIN)
    _, _, after = rest.partition(END)
    rows = [f"| {number} | {about} | {text} |\n" for number, (about, text, _) in enumerate(attacks(), 1)]
    made = "".join([before, BEGIN, "| | where | the attack |\n|---|---|---|\n", *rows, END, after])
    if "--check" in sys.argv:
        return int(made != PAGE.read_text(encoding="utf-8"))
    PAGE.write_text(made, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
