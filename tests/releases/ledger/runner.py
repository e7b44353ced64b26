"""Feeds the entries of a scenario to a `Ledger`. It also runs with the last release.

A step is `> ENTRY ARGUMENT... [NAME=VALUE]...`, after the methods of `Entries`. An index that is left out is
that of a copy which has read the whole log. `> end` prints a hash of the stored bytes, and begins a new log.
Below each step are its index, its decisions, and the facts that it has changed.
"""

import hashlib
import json
from pathlib import Path

import msgspec

from comity.blocks.replicated.code import Code, Method

try:
    from comity.blocks.replicated.protocol import entries, ledger, position
except ModuleNotFoundError:  # Release 0.5.
    from comity.blocks.replicated import entries, ledger, position

FOLDER = Path(__file__).parent
SCRIPTS = {path.stem: path.read_text() for path in sorted(FOLDER.glob("*.txt"))}


class Entries:
    def __init__(self, state):
        self.ledger, self.position = state, state.position

    def join(self, caller, code, has_state=1, **defaults):
        """Each code has its own `add`, except that "bare" has none. All have the same `get`."""
        methods = {"get": Method(b"get")} | ({} if code == b"bare" else {"add": Method(code)})
        fields = {"Item": {name: b"%d" % value for name, value in defaults.items()}} if defaults else {}
        return entries.Join(caller, "", Code(code.decode(), methods, fields), bool(has_state))

    def leave(self, member, seen=None):
        return entries.Leave(member, seen)

    def silence(self, member, seen, seconds):
        return entries.Silence(member, seen, float(seconds))

    def calls(self, caller, method, sequence=None, base=None):
        index = self.position.index
        return entries.Calls(caller, sequence or index, base or index, [method], [method.decode()])

    def report(self, caller, *states, after=None):
        """The states are those after the undecided batches, in order."""
        outcomes = [
            entries.Outcome(index, (), (), each)
            for index, each in zip(self.ledger.ballots, states, strict=False)
        ]
        return entries.Report(caller, self.ledger.decided_index if after is None else after, outcomes)

    def ask(self, caller):
        return entries.Report(caller, self.ledger.decided_index, [], asks=True)

    def checkpoint(self, caller, after=None):
        return entries.Checkpoint(caller, self.position.checked_index if after is None else after)

    def digest(self, caller, state, *flags, index=None):
        """The state "-" cannot be encoded. The flags are "author" and "doubts"."""
        index = index or self.position.checked_index
        return entries.Digest(caller, index, state.strip(b"-"), b"author" in flags, b"doubts" in flags)

    def state(self, index=None):
        return entries.State(index or self.position.checked_index, b"", Code("", {}, {}), b"")

    def batch(self, caller):
        return entries.Batch(caller, 99, self.position.index, [b"add"], checkpoint=True)

    def skip(self, count):
        """Simulate `count` entries that have no effect."""
        self.position.index += count - 1
        return entries.Upgrade()


def facts(state):
    def member(caller, each):
        silence = f" silent {each.silence_s:g} s" if each.silence_s else ""
        return f"{caller.decode()}{'' if caller in voters else ' without vote'}{silence}"

    def ballot(index, reports):
        return " ".join(
            [str(index), *(f"{who.decode()}={each.state.decode()}" for who, each in reports.items())]
        )

    voters, votes = state.versions(), state.comparison.votes if state.comparison else {}
    return {
        "members": [member(*each) for each in state.members.items()],
        "defaults": [f"{name}={value.decode()}" for name, value in state.defaults.get("Item", {}).items()],
        "called": list(state.called),
        "undecided": [ballot(*each) for each in state.ballots.items()],
        "checkpoint": [str(state.position.checked_index)] if state.comparison else [],
        "votes": [f"{who.decode()}={vote.digest.decode() or '-'}" for who, (vote, _) in votes.items()],
        "snapshot": [str(state.position.snapshot_index)],
        "awaits": [caller.decode() for caller in state.members if state.awaits(caller)],
    }


def decision_text(decision):
    if isinstance(decision, ledger.Verdict):
        outcome, code = decision
        return f"VERDICT on {outcome.index}: {outcome.state.decode()} by {code.origin} code"
    return f"AGREEMENT on {decision.at}: {decision.digest.decode() or 'no state'}"


def parse(step, state):
    kind, *words = step.split()
    options = {name: int(value) for name, _, value in (each.partition("=") for each in words) if value}
    return getattr(Entries(state), kind)(*(each.encode() for each in words if "=" not in each), **options)


def as_released(value):
    """Drop the fields that have been appended to a copy's code since the last release, which skips them."""
    if isinstance(value, Method):
        return list(msgspec.structs.astuple(value)[:6])
    if isinstance(value, Code):
        return [value.origin, as_released(value.methods), value.fields]
    if isinstance(value, msgspec.Struct):
        parts = {name: as_released(getattr(value, name)) for name in value.__struct_fields__}
        return msgspec.structs.replace(value, **parts)
    if isinstance(value, dict):
        return {key: as_released(each) for key, each in value.items()}
    return [as_released(each) for each in value] if isinstance(value, list) else value


def run(script):
    """Yield the lines of a script, with the actual output below each step."""
    state, stored = ledger.Ledger(position.Position()), hashlib.sha256()
    for line in script.splitlines(keepends=True):
        if not line.startswith("  "):
            yield line
        if line == "> end\n":
            yield f"  stored bytes {stored.hexdigest()[:16]}\n"
            state, stored = ledger.Ledger(position.Position()), hashlib.sha256()
        elif line.startswith("> "):
            before, entry = facts(state), parse(line[2:], state)
            output = list(map(decision_text, state.apply(entry)))
            output += [
                f"{name} {', '.join(now) or 'none'}"
                for name, now in facts(state).items()
                if now != before[name]
            ]
            yield f"  {state.position.index}: {'; '.join(output) or 'no change'}\n"
            stored.update(entries.encode(as_released([entry, state])))
            state = ledger.decoder.decode(entries.encode(state))  # A copy may start from any snapshot.


if __name__ == "__main__":
    print(json.dumps([ledger.__file__, {name: "".join(run(script)) for name, script in SCRIPTS.items()}]))
