"""Run Maelstrom's demo programs, and compare the verdicts with those of its documentation.

    git clone https://github.com/jepsen-io/maelstrom
    python -m tests.compatibility.maelstrom maelstrom [WORD ...]

The demos are the finished programs of its guide, which is written in Ruby. What fails in the guide is an
earlier stage of them; here a small edit of a temporary copy takes a demo back to that stage. Runs are shorter
than the guide's. Written against commit cb7f072.
"""

import argparse
import re
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from comity.workbench import Settings, Unusable, run

EDITS = {
    "wrong echo": (r'req.body\["echo"\]', '"something else"'),
    "no forwarding": (r"in neighbors:", "in []:"),
    "no retries": (r"retryRPC\((.*)\);", r"rpc(\1).catch(() => {});"),
    "no replication": (r"peer !== node.nodeId\(\)", "false"),
    "one counter": (r"0 < delta", "true"),
    "own state": (r"(?<!const )storageKey", "node.nodeId()"),
    "reads skip the cas": (r"// (if \(writeSet.*)\{", r"\1 return txn2;"),
    "each alone": (
        r"(def kv_req\(msg\):\n)( +)",
        r"\1\2return self.net.send(**self.state_machine.apply({**msg['body'], 'client': msg['src']}))\n\2",
    ),
}


class Case(msgspec.Struct):
    program: str
    workload: str
    page: str
    """The chapter in Maelstrom's doc/ that states the verdict."""
    options: dict[str, Any] = {}
    edit: str = ""
    anomaly: str | None = None
    """The expected anomaly: None if the run must pass, or "" if any violation will do."""


CUT = {"faults": ("partition",), "nodes": 5}
TWO = {"nodes": 2, "rate": 100}
RAFT = {"faults": ("partition",), "seconds": 30, "fault_seconds": 7, "clients": 12, "rate": 30}
APPEND = "txn-list-append"
CASES = [
    Case("python/echo.py", "echo", "02"),
    Case("python/echo.py", "echo", "02", {}, "wrong echo", "wrong-echo"),
    Case("js/echo.js", "echo", "02"),
    Case("js/echo_minimal.js", "echo", "02"),
    Case("python/broadcast.py", "broadcast", "03/01", {}, "no forwarding", "lost"),
    Case("python/broadcast.py", "broadcast", "03/02", CUT),
    Case("js/gossip.js", "broadcast", "03/02", {"nodes": 5, "latency_ms": 100}, "no retries"),
    Case("js/gossip.js", "broadcast", "03/02", CUT, "no retries", "lost"),
    Case("js/gossip.js", "broadcast", "03/02", {**CUT, "topology": "tree4"}),
    Case("js/crdt_gset.js", "g-set", "04/01", {}, "no replication", "lost"),
    Case("js/crdt_gset.js", "g-set", "04/01", CUT),
    Case("js/crdt_pn_counter.js", "g-counter", "04/02", {}, "one counter"),
    Case(
        "js/crdt_pn_counter.js",
        "pn-counter",
        "04/02",
        {"nodes": 5, "seconds": 20},
        "one counter",
        "wrong-sum",
    ),
    Case("js/crdt_pn_counter.js", "pn-counter", "04/02", CUT),
    Case("js/single_key_txn.js", APPEND, "05/01", {"nodes": 1}, "own state"),
    Case("js/single_key_txn.js", APPEND, "05/01", TWO, "own state", "incompatible-order"),
    Case("js/single_key_txn.js", APPEND, "05/02", TWO),
    Case("js/multi_key_txn.js", APPEND, "05/04", TWO),
    Case("js/multi_key_txn.js", APPEND, "05/04", TWO, "reads skip the cas", "G-single-realtime"),
    Case("js/multi_key_txn.js", APPEND, "05/04", {**TWO, "model": "serializable"}, "reads skip the cas"),
    Case("python/raft.py", "lin-kv", "06/01", {"nodes": 1}, "each alone"),
    Case("python/raft.py", "lin-kv", "06/01", {"nodes": 2}, "each alone", ""),
    Case("python/raft.py", "lin-kv", "06/04", RAFT),
    Case("go/cmd/maelstrom-echo/main.go", "echo", "02"),
    Case("ruby/broadcast.rb", "broadcast", "03/02", CUT),
    Case("ruby/datomic_list_append.rb", APPEND, "05/04", {"nodes": 2}),
    Case("ruby/raft.rb", "lin-kv", "06/04", RAFT),
]


def agrees(checkout: Path, case: Case) -> bool:
    with TemporaryDirectory() as scratch:
        program = Path(shutil.copytree(checkout / "demo", Path(scratch, "demo")), case.program)
        if case.edit:
            text, count = re.subn(*EDITS[case.edit], program.read_text())
            if not count:
                raise Unusable(f"{case.program} has changed: the edit {case.edit!r} no longer fits")
            program.write_text(text)
        result = run(
            program, case.workload, Settings(**{"seconds": 4, "rate": 20, "faults": ()} | case.options)
        )
    judgement = result.judgement
    found = [
        "",
        *(
            judgement.analysis.anomalies
            if judgement.analysis is not None
            else (each.anomaly for each in judgement.verdicts)
        ),
    ]
    same = result.valid if case.anomaly is None else result.status == "violation" and case.anomaly in found
    what = ", ".join(filter(None, [case.program, case.edit, *result.settings.faults, result.settings.model]))
    mark = "same" if same else "DIFFERS"
    succeeded = f"{result.history.outcomes()['ok']}/{len(result.history)} ok"
    print(f"{mark:8}{case.page:6}{case.workload:16}{what:55}{result.status:10}{succeeded}")
    if not same:
        print(result.explanation)
    return same


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument(
        "words", nargs="*", default=["python/", "js/"], help="parts of paths; also go/, ruby/"
    )
    given = parser.parse_args()
    cases = [case for case in CASES if any(word in case.program for word in given.words)]
    if not cases or not (given.checkout / "demo").is_dir():
        parser.error(f"{given.checkout} has no such demos")
    try:
        same = sum(agrees(given.checkout, case) for case in cases)
    except Unusable as error:
        parser.error(str(error))
    print(f"{same} of {len(cases)} verdicts are as documented")
    return int(same < len(cases))


if __name__ == "__main__":
    sys.exit(main())
