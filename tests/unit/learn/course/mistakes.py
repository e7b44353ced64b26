"""Typical wrong solutions, each made by one text substitution in the correct solution."""

from pathlib import Path
from typing import NamedTuple


def solution(sheet: str) -> str:
    return (Path(__file__).parent / "solutions" / f"{sheet}.py").read_text()


class Mistake(NamedTuple):
    sheet: str
    task: str
    rule: str
    right: str
    wrong: str

    def source(self) -> str:
        assert self.right in solution(self.sheet)
        return solution(self.sheet).replace(self.right, self.wrong)


SAVED = "[self.round, self.promised, self.accepted]"
COUNTED = "self.answers[sender]", "self.answers[len(self.answers)]"
ORDER = "linearizability"
M = Mistake
PICKS_AGAIN = """\
        elif (kind, self.awaited) == ("promise", "accepted") and ballot == [self.round, self.me] and value[1]:
            self.value = value[1]
            for node in range(self.n):
                self.world.send(node, ["accept", ballot, self.value])
        elif kind == self.awaited"""
MISTAKES = {
    "clock set back": M("clocks", "lamport", "stamp", "max(self.time, stamp)", "stamp"),
    "larger list": M("clocks", "vector", "stamp", "map(max, self.counts,", "max(self.counts,"),
    "lists compared": M("clocks", "compare", "compare", "map(max, a, b)", "max(a, b)"),
    "half a cut": M("clocks", "cuts", "consistent", "other in cut", "other in cut[node:]"),
    "only FIFO": M("broadcast", "order", "causal order", "caused and ", ""),
    "one look at what waits": M("broadcast", "order", "at once", "while post", "if post"),
    "nothing sent again": M("broadcast", "loss", "progress", "self.world.send(sender, post)", "pass"),
    "no relay": M("broadcast", "stops", "progress", "if post[", "if post['author'] == self.me and post["),
    "one sum": M("crdts", "counter", "value", "[amount < 0][self.me] += abs", "[0][self.me] += "),
    "one winner": M("crdts", "register", "value", "in self.dots})", "in self.dots})[:1]"),
    "removed comes back": M("crdts", "set", "value", " if dot[2] > self.seen[dot[1]]", ""),
    "second add ignored": M("crdts", "set", "value", "self.remove(item)", "if item in self.read(): return"),
    "state grows": M("crdts", "small-set", "size", "self.seen]", "self.seen, [[0, 0]] * sum(self.seen)]"),
    "no real time": M("checker", "registers", "missed", "break", "pass"),
    "in order of starts": M("checker", "registers", "false alarm", "in left:", "in left[:1]:"),
    "refusals ignored": M("checker", "cas", "missed", "fits = ", "fits = o['result'] is False or "),
    "unknown dropped": M("checker", "unknown", "false alarm", '"] is None or', '"] and'),
    "no memory": M("checker", "long", "limits", "@cache", ""),
    "no write-back": M("abd", "one-writer", ORDER, 'ask("store", [tag, value])', "world.output(value)"),
    "old overwrites new": M("abd", "many-writers", ORDER, "pair[0] > self.held[0]", "True"),
    "tags tie": M("abd", "many-writers", ORDER, "+ 1, self.me]", "+ 1, 0]"),
    "own tag": M("abd", "many-writers", ORDER, "tag[0] + 1", "self.held[0][0] + 1"),
    "value as clock": M(
        "abd",
        "many-writers",
        ORDER,
        'ask("query")',
        'ask(*(("store", [[int(value[3:]) + 1, 0], value]) if value else ("query",)))',
    ),
    "answers counted": M("abd", "duplicates", ORDER, *COUNTED),
    "half is enough": M("abd", "duplicates", ORDER, "> self.n // 2", ">= self.n / 2"),
    "waits for all": M("abd", "one-writer", "progress", "> self.n // 2", "== self.n"),
    "votes counted": M("commit", "votes", "validity", "set(self.ready)", "self.ready"),
    "always aborts": M("commit", "votes", "validity", "if yes", "if False"),
    "prepared gives up": M("commit", "timeouts", "agreement", '== "working"', "not in OUTCOMES"),
    "outcome not saved": M("commit", "restarts", "agreement", "save(state)", "save(self.me and state)"),
    "asks no peer": M("commit", "no-coordinator", "progress", "other in self.others", "other in [0]"),
    "own value": M("paxos", "rivals", "agreement", "max(self.answers.values())[1] or ", ""),
    "any value": M("paxos", "rivals", "agreement", "values())", "values(), key=lambda a: bool(a[1]))"),
    "promise broken": M("paxos", "rivals", "agreement", '"accept" and ballot >= self.promised', '"accept"'),
    "old answers": M("paxos", "rivals", "agreement", " and ballot == [self.round, self.me]", ""),
    "accept is no promise": M("paxos", "rivals", "agreement", "= ballot, [", "= self.promised, ["),
    "picks again": M("paxos", "rivals", "agreement", "        elif kind == self.awaited", PICKS_AGAIN),
    "promises counted": M("paxos", "duplicates", "agreement", *COUNTED),
    "value not saved": M(
        "paxos", "restarts", "agreement", SAVED, "[self.round, self.promised, [NEVER, None]]"
    ),
    "promise not saved": M(
        "paxos", "restarts", "agreement", SAVED, "[self.round, self.accepted[0], self.accepted]"
    ),
    "ballot used twice": M("paxos", "restarts", "agreement", SAVED, "[0, self.promised, self.accepted]"),
    "majority is firm": M("byzantine", "one-of-five", "agreement", "/ 2 + self.f", "/ 2"),
    "always zero": M("byzantine", "one-of-five", "validity", "= n, f, bit", "= n, f, 0"),
    "firm too soon": M("byzantine", "one-of-four", "agreement", "= count >= self.n - ", "= count > "),
    "backs too soon": M("byzantine", "one-of-four", "agreement", "if count >= self.n - ", "if count > "),
    "follows too late": M("byzantine", "one-of-four", "agreement", "count > self.f", "count > 2 * self.f"),
    "two kings": M("byzantine", "two-of-seven", "agreement", "number // 3", "number // 3 % 2"),
}
