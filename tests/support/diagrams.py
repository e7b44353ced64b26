"""The saved minimal reproducers for the planted bugs in examples/protocols."""

from pathlib import Path

from msgspec.structs import replace

from comity.simulator.settings import Case, decode_case

ROOT = Path(__file__).parents[2]
CASES = ROOT / "examples" / "protocols" / "cases"
ABD, VIEWSTAMPED = BUGS = ("abd-no-write-back", "viewstamped-keeps-own-log")


def saved_case(bug: str) -> Case:
    case = decode_case((CASES / f"{bug}.json").read_bytes())
    return replace(case, source=str(ROOT / case.source))
