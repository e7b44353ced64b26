"""Run the golden-file scenarios in this folder, which drive a few Raft cores step by step.

Steps (nodes are numbers; times are milliseconds):

    cluster 3 [option=value ...]     nodes 1..3 on empty disks; options as in RaftOptions (quiet_ns: quiesce)
    logs TERM 1=1,1,2 2=1 3=         nodes that restart in TERM, with logs of these terms
    node 4                           one more node, which knows no members
    elect 1                          make 1 the leader, without output
    campaign 1 | wake 1 | lost 2 1   campaign now | advance to 1's deadline | 2 loses its connection to 1
    pass 30 | beats 1 5              advance, firing no timers | 1 sends 5 answered heartbeats (not shown)
    propose 1 a | read 2             a proposal | a read
    transfer 1 3 | add 1 4 | promote 1 4 | remove 1 3 | replace 1 3,4,5
    sync 1 [2]                       fsync 1's records (only the first 2)
    deliver [1>2] [2]                deliver all pending messages, those of one link, or the first few
    drop [1>2] [2]                   messages are lost
    later                            reverse the order of the pending messages
    settle [quietly]                 deliver and sync until nothing is left to do
    cut 1,2 3 | heal                 only nodes of one side reach each other
    crash 1 | restart 1
    silent 1 | heard 1               node liveness reports 1 as down | as up again
    flush 1 | serve 1                persist the state and compact | read and install snapshots
    status 1 | logs? | network? | deadlines?    print state
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, Packet, members_of, records_of

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.messages import Append, Entry, Heartbeat, HeartbeatReply
from comity.protocols.raft.records import HardState, decode
from comity.replica import (
    NEVER,
    AddMember,
    Effects,
    EntryKind,
    Member,
    Members,
    PromoteMember,
    Record,
    RemoveMember,
    ReplaceMembers,
    SnapshotRead,
    TransferLeadership,
    decode_members,
)
from comity.replica.logged import Appended

FOLDER = Path(__file__).parent
SCRIPTS = sorted(path.stem for path in FOLDER.glob("*.txt"))


class RecordingCluster(Cluster):
    """A cluster that records the effects of every turn as lines of text."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.lines: list[str] = []
        self.notes_seen = 0
        super().__init__(*args, **kwargs)

    def observe(self, number: int, effects: Effects) -> None:
        for node, event, fields in self.notes[self.notes_seen :]:
            details = ", ".join(f"{name} {value}" for name, value in fields.items())
            self.lines.append(f"{node} notes {event}: {details}")
        self.notes_seen = len(self.notes)
        for record in effects.write:
            self.lines.append(f"{number} writes {record_text(record)}")
        for send in effects.send:
            self.lines.append(f"{number} sends {send.peer} {message_text(send.message)}")
        for send in effects.send_durable:
            self.lines.append(f"{number} sends {send.peer} once durable {message_text(send.message)}")
        for entry in effects.apply:
            what = entry_text(Entry(entry.term, entry.kind, entry.payload))
            self.lines.append(f"{number} applies {entry.index} {what}")
        for reply in effects.reply:
            self.lines.append(f"{number} answers request {reply.request} {reply.outcome}")
        for request in effects.snapshot:
            if isinstance(request, SnapshotRead):
                where = f"from {request.cursor!r}" if request.cursor else "from its start"
                which = f"at {request.snapshot}" if request.snapshot else "as it is"
                self.lines.append(f"{number} reads the snapshot {which} for {request.peer} {where}")
            else:
                chunk = request.chunk
                last = "" if chunk.next_cursor else ", the last,"
                self.lines.append(f"{number} stages a chunk{last} of snapshot {chunk.index}")


def entry_text(entry: Entry) -> str:
    if entry.kind == EntryKind.COMMAND:
        what = entry.payload.decode()
    elif entry.kind == EntryKind.MEMBERS:
        what = members_text(decode_members(entry.payload))
    else:
        what = "no-op"
    return f"{what} ({entry.term})"


def members_text(members: Members) -> str:
    text = f"voters {list(members.voters)}"
    if members.outgoing:
        text += f" outgoing {list(members.outgoing)}"
    if members.learners:
        text += f" learners {list(members.learners)}"
    return text


def message_text(message: Any) -> str:
    name = type(message).__name__
    if isinstance(message, Append):
        entries = ", ".join(entry_text(entry) for entry in message.entries)
        previous = f"{message.previous_index} ({message.previous_term})"
        return f"{name} of {message.term} after {previous}, commit {message.commit}: [{entries}]"
    hidden = {"members", "data", "number", "starts"}
    fields = [
        f"{field} {getattr(message, field)}" for field in message.__struct_fields__ if field not in hidden
    ]
    return f"{name} {', '.join(fields)}"


def record_text(record: Record) -> str:
    body = decode(record.data)
    if isinstance(body, HardState):
        return f"term {body.term} vote {body.vote}"
    if isinstance(body, Appended):
        return f"entry {record.index} {entry_text(Entry(body.term, body.kind, body.payload))}"
    return f"base {body.index} ({body.term})"


class ScriptRunner:
    """An interpreter for the steps of one scenario script."""

    def __init__(self) -> None:
        self.cluster = RecordingCluster(1, started=False)

    def run_step(self, step: str) -> list[str]:
        word, *rest = step.split()
        cluster = self.cluster
        cluster.lines = []
        method: Callable[..., None] = getattr(self, f"step_{word.rstrip('?')}")
        method(*rest)
        return self.cluster.lines

    def step_cluster(self, size: str, *options: str) -> None:
        values: dict[str, Any] = {}
        for option in options:
            name, _, value = option.partition("=")
            values[name] = value == "true" if value in {"true", "false"} else int(value)
        silent: set[int] | None = set() if "quiet_ns" in values else None
        self.cluster = RecordingCluster(int(size), options=RaftOptions(**values), silent=silent)

    def step_logs(self, *words: str) -> None:
        if not words:
            for number in sorted(self.cluster.nodes):
                log = self.cluster[number].log
                held = " ".join(entry_text(entry) for entry in log.entries)
                base = f"(base {log.base}) " if log.base else ""
                self.cluster.lines.append(f"{number}: {base}{held}; commit {self.cluster[number].log.commit}")
            return
        term, *logs = words
        terms = {int(log[0]): [int(part) for part in log[2:].split(",") if part] for log in logs}
        self.cluster = RecordingCluster(sorted(terms), started=False)
        for node, held_terms in terms.items():
            self.cluster.add(node, records=records_of(int(term), held_terms))

    def step_node(self, number: str) -> None:
        self.cluster.add(int(number), members=Members(voters=()))

    def step_elect(self, number: str) -> None:
        self.cluster.elect(int(number))
        self.cluster.lines = []

    def step_campaign(self, number: str) -> None:
        self.cluster.campaign(int(number))

    def step_wake(self, number: str) -> None:
        cluster = self.cluster
        cluster.now_ns = max(cluster.now_ns, cluster[int(number)].deadline_ns)
        cluster.wake(int(number))

    def step_beats(self, number: str, count: str) -> None:
        for _ in range(int(count)):
            self.step_wake(number)
            for kind in (Heartbeat, HeartbeatReply):
                for packet in [packet for packet in self.cluster.network if type(packet.message) is kind]:
                    self.cluster.network.remove(packet)
                    self.cluster.deliver(packet)
        self.cluster.lines = [line for line in self.cluster.lines if "Heartbeat" not in line]

    def step_pass(self, milliseconds: str) -> None:
        self.cluster.now_ns += int(milliseconds) * MS

    def step_lost(self, number: str, peer: str) -> None:
        self.cluster[int(number)].peer_lost(self.cluster.now_ns, int(peer))
        self.cluster.turn(int(number))

    def step_propose(self, number: str, *payloads: str) -> None:
        for payload in payloads:
            self.cluster.propose(int(number), payload.encode())

    def step_read(self, number: str) -> None:
        self.cluster.read(int(number))

    def step_transfer(self, number: str, node: str) -> None:
        self.cluster.administer(int(number), TransferLeadership(int(node)))

    def step_add(self, number: str, node: str) -> None:
        self.cluster.administer(
            int(number), AddMember(Member(int(node), f"host{node}:7101", f"host{node}:7001"))
        )

    def step_promote(self, number: str, node: str) -> None:
        self.cluster.administer(int(number), PromoteMember(int(node)))

    def step_remove(self, number: str, node: str) -> None:
        self.cluster.administer(int(number), RemoveMember(int(node)))

    def step_replace(self, number: str, nodes: str) -> None:
        voters = tuple(int(node) for node in nodes.split(","))
        self.cluster.administer(int(number), ReplaceMembers(voters))

    def step_sync(self, number: str, records: str = "") -> None:
        self.cluster.sync(int(number), int(records) if records else None)

    def _take(self, words: tuple[str, ...]) -> list[Packet]:
        chosen = self.cluster.network
        for word in words:
            if ">" in word:
                sender, _, receiver = word.partition(">")
                chosen = [
                    packet
                    for packet in chosen
                    if (packet.sender, packet.receiver) == (int(sender), int(receiver))
                ]
            else:
                chosen = chosen[: int(word)]
        taken = list(chosen)
        self.cluster.network = [
            packet for packet in self.cluster.network if not any(packet is other for other in taken)
        ]
        return taken

    def step_deliver(self, *words: str) -> None:
        for packet in self._take(words):
            self.cluster.deliver(packet)

    def step_drop(self, *words: str) -> None:
        for packet in self._take(words):
            text = f"lost: {packet.sender} to {packet.receiver} {message_text(packet.message)}"
            self.cluster.lines.append(text)

    def step_later(self) -> None:
        self.cluster.network.reverse()

    def step_settle(self, how: str = "") -> None:
        self.cluster.settle()
        if how == "quietly":
            self.cluster.lines = []

    def step_cut(self, *sides: str) -> None:
        self.cluster.partition(*([int(number) for number in side.split(",")] for side in sides))

    def step_heal(self) -> None:
        self.cluster.heal()

    def step_crash(self, number: str) -> None:
        self.cluster.crash(int(number))

    def step_restart(self, number: str) -> None:
        self.cluster.restart(int(number))

    def step_silent(self, number: str) -> None:
        self.cluster.watch(int(number))

    step_heard = step_silent

    def step_flush(self, number: str) -> None:
        self.cluster.flush(int(number))

    def step_serve(self, number: str) -> None:
        self.cluster.serve_snapshots(int(number))

    def step_status(self, number: str) -> None:
        status = self.cluster[int(number)].status()
        shown = ("role", "term", "leader", "commit", "last", "durable", "base")
        self.cluster.lines.append(", ".join(f"{name} {status[name]}" for name in shown))
        self.cluster.lines.append(members_text(self.cluster[int(number)].members))
        for peer, facts in status.get("peers", {}).items():
            names = ("state", "match", "next", "inflight")
            self.cluster.lines.append(f"{peer}: " + ", ".join(f"{name} {facts[name]}" for name in names))

    def step_deadlines(self) -> None:
        for number, node in sorted(self.cluster.nodes.items()):
            if node.alive:
                awake = node.core.deadline_ns < NEVER
                self.cluster.lines.append(f"{number} {'has a timer' if awake else 'is quiet'}")

    def step_network(self) -> None:
        for packet in self.cluster.network:
            self.cluster.lines.append(f"{packet.sender} to {packet.receiver} {message_text(packet.message)}")


def run_script(script: str) -> str:
    """Run the script and return it with the actual output below each step."""
    runner = ScriptRunner()
    output = []
    for line in script.splitlines():
        if line.startswith("> "):
            output.append(line)
            output += [f"  {text}" for text in runner.run_step(line[2:])]
        elif not line.startswith("  "):
            output.append(line)
    runner.cluster.check()
    return "\n".join(output) + "\n"


@pytest.mark.parametrize("name", SCRIPTS)
def test_scenario_output_matches_golden_file(name: str, rewrite: bool) -> None:
    path = FOLDER / f"{name}.txt"
    script = path.read_text(encoding="utf-8")
    output = run_script(script)
    if rewrite:
        path.write_text(output, encoding="utf-8")
    assert output == path.read_text(encoding="utf-8"), (
        f"see {path.name}; --rewrite accepts the current output"
    )


def test_members_text_lists_voters_and_learners() -> None:
    assert members_text(members_of([2, 1], [3])) == "voters [1, 2] learners [3]"
