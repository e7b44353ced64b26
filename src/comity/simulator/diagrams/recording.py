"""Recording of a simulation's messages, leaders and operations for diagrams. It does not affect the run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from comity.checkers import History
from comity.node import Envelope
from comity.node.groups.local import Replica
from comity.replica.sim_profiles import DiagramStyle
from comity.simulator.generate import run_case
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.message_names import names_of, opened, plain, shortened, status_of
from comity.simulator.schedule_text import command_of
from comity.simulator.settings import Case, Client
from comity.simulator.simulation import Result, Simulation
from comity.simulator.workloads.clients import Request, SimulatedClient

FORWARD = "forward"

DRAWN = (
    DiagramStyle("vote", "#c2255c", ("vote",)),
    DiagramStyle("snapshot", "#7048e8", ("snapshot",)),
    DiagramStyle("append", "#1c7ed6", ("append",)),
    DiagramStyle(FORWARD, "#e8590c", ("forward", "decline", "relay")),
    DiagramStyle("read", "#0ca678", ("read",)),
    DiagramStyle("heartbeat", "#adb5bd", ("heartbeat",)),
)
"""Default message styles, matched by substrings of message names, most informative first. A frame with
several messages gets the first style that matches any.
"""

COLOURS = ("#1098ad", "#ae3ec9", "#74b816", "#f59f00", "#4263eb", "#d6336c", "#868e96")
"""Colours for messages that match no style."""

FRAMES = 500_000
"""Maximum number of frames recorded, and of status changes."""
ERAS = ("term", "view", "ballot", "epoch")
"""The names that protocols use in their status for a leader's term."""


class Frame(msgspec.Struct, frozen=True):
    """A frame between two nodes that carries messages of the keyspace under test."""

    source: int
    target: int
    sent_ns: int
    arrival_ns: int
    """The arrival time, or -1 if the frame was lost."""
    kind: str
    """A key of `Recording.colours`."""
    words: str
    messages: tuple[tuple[str, Any], ...] = ()
    """The name and fields of each message in the frame."""


class Reign(msgspec.Struct):
    """A period in which a replica reported itself as leader. `end_ns` is -1 if it had not ended."""

    node: int
    term: int
    start_ns: int
    end_ns: int
    words: str = ""


class Absence(msgspec.Struct):
    """A period in which all links of a node were cut. `end_ns` is -1 if it had not ended."""

    node: int
    start_ns: int
    end_ns: int = -1


class Asked(msgspec.Struct):
    """A client operation as shown in a diagram."""

    client: int
    node: int
    words: str
    start_ns: int
    end_ns: int = -1
    outcome: str = ""
    """"ok", "fail" or "info" (indeterminate), or "" if the operation never completed."""
    answer: str = ""
    key: str = ""
    guilty: bool = False
    """Whether the checker found this operation's result impossible."""


class Recording(msgspec.Struct, kw_only=True):
    """Everything recorded about one simulation for drawing it."""

    case: Case
    result: Result
    frames: list[Frame]
    reigns: list[Reign]
    absences: list[Absence]
    asked: list[Asked]
    events: list[tuple[int, int, str]]
    """(time_ns, node, what), as `Cluster.events`."""
    end_ns: int
    history: History
    """The history of the linearizable clients."""
    levels: dict[str, History]
    """The non-empty histories of weaker levels, named by level and any non-default keyspace."""
    colours: dict[str, str]
    """Message kind -> colour, most informative kind first."""
    began_ns: int = 0
    """Virtual time at which the workload started. The times in the case are relative to it."""
    statuses: list[tuple[int, int, dict[str, Any]]] = []
    """(time_ns, node, scalar status fields) for each change of a replica's status."""


def record(case: Case) -> Recording:
    """Run a case and return its recording."""
    watch = _Watch()
    result = run_case(case, watch.attach)
    if result.violation is not None and (guilt := result.violation.guilt) is not None:
        for each in watch.asked:
            each.guilty = each.start_ns in guilt.asked_ns and each.key in ("", guilt.key)
    return Recording(
        case=case,
        result=result,
        frames=watch.frames,
        reigns=watch.reigns,
        absences=watch.absences,
        asked=watch.asked,
        events=watch.cluster.events,
        end_ns=watch.cluster.world.now_ns,
        history=watch.cluster.history(),
        levels={
            f"{level}-{keyspace}" if keyspace else level: history
            for (level, keyspace), recorder in watch.cluster.levels.items()
            if (history := recorder.history()).operations
        },
        colours={drawn.kind: drawn.colour for drawn in watch.drawn},
        began_ns=watch.simulation.began_ns,
        statuses=watch.statuses,
    )


class _Watch:
    cluster: Cluster

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.reigns: list[Reign] = []
        self.absences: list[Absence] = []
        self.asked: list[Asked] = []
        self.statuses: list[tuple[int, int, dict[str, Any]]] = []
        self._kinds: dict[str, str] = {}
        self._reigning: dict[tuple[int, int], Reign] = {}
        self._under_way: dict[int, tuple[Request, Asked]] = {}

    def attach(self, simulation: Simulation) -> None:
        cluster = self.cluster = simulation.cluster
        self.simulation = simulation
        self.drawn = [*cluster.trial.drawn, *DRAWN]
        cluster.network.on_frame = self._frame
        network = cluster.network
        cut, mend, heal = network.cut, network.mend, network.heal

        def cut_one(source: int, target: int) -> None:
            cut(source, target)
            self._note_absences()

        def mended(source: int, target: int) -> None:
            mend(source, target)
            self._note_absences()

        def healed() -> None:
            heal()
            self._note_absences()

        network.cut = cut_one  # type: ignore[method-assign]
        network.mend = mended  # type: ignore[method-assign]
        network.heal = healed  # type: ignore[method-assign]
        cluster.watchers.append(self._follow)
        event = cluster.event

        def happened(node: int, what: str) -> None:
            event(node, what)
            if node in cluster.processes and cluster.processes[node].host is None:
                self.statuses.append((cluster.world.now_ns, node, {"role": "down"}))
                for number in cluster.codecs:
                    self._end_reign(node, number)

        cluster.event = happened  # type: ignore[method-assign]
        for client in simulation.clients.values():
            self._listen(client)
        new_client = simulation.client

        def heard_client(plan: Client) -> SimulatedClient:
            self._listen(client := new_client(plan))
            return client

        simulation.client = heard_client  # type: ignore[method-assign]

    def _frame(
        self, source: int, target: int, sent_ns: int, arrival_ns: int, envelopes: Sequence[Envelope]
    ) -> None:
        for node, number in list(self._reigning):
            host = self.cluster.processes[node].host
            if host is None or number not in host.directory.replicas:
                self._end_reign(node, number)  # The replica is gone, as after a migration.
        if len(self.frames) >= FRAMES or not (messages := opened(self.cluster.codecs, envelopes)):
            return
        names = [names_of(message) for message in messages]
        kinds = {self._kind_of(name) for name, *_ in names}
        kind = next(drawn.kind for drawn in self.drawn if drawn.kind in kinds)
        whole = [f"{name}({', '.join(inner)})" if inner else name for name, *inner in names]
        fields = tuple(zip(whole, map(plain, messages), strict=True))
        self.frames.append(
            Frame(source, target, sent_ns, arrival_ns, kind, ", ".join(dict.fromkeys(whole)), fields)
        )

    def _note_absences(self) -> None:
        for node in self.cluster.processes:
            links = [link for pair, link in self.cluster.network.links.items() if node in pair]
            away = bool(links) and all(link.cuts for link in links)
            open_one = next((each for each in self.absences if each.node == node and each.end_ns < 0), None)
            if away and open_one is None:
                self.absences.append(Absence(node, self.cluster.world.now_ns))
            elif not away and open_one is not None:
                open_one.end_ns = self.cluster.world.now_ns

    def _kind_of(self, name: str) -> str:
        """Return the style kind with the longest match in a message name, adding a new kind if none
        matches.
        """
        if name not in self._kinds:
            words = {word.lower(): drawn.kind for drawn in reversed(self.drawn) for word in drawn.messages}
            fitting = [word for word in words if word in name.lower()]
            self._kinds[name] = words[max(fitting, key=len)] if fitting else name
            if not fitting:
                self.drawn.insert(-1, DiagramStyle(name, COLOURS[len(self.drawn) % len(COLOURS)], ()))
        return self._kinds[name]

    def _follow(self, node: int, group: Replica) -> None:
        if group.name.startswith("group") and not self.cluster.trial.prefix:
            return  # A second keyspace beside `default`.
        core: Any = group.core
        take = core.take
        last: dict[str, Any] = {}

        def taken(now_ns: int) -> Any:
            nonlocal last
            effects = take(now_ns)
            status = {name: value for name, value in status_of(core).items() if isinstance(value, int | str)}
            if status != last and len(self.statuses) < FRAMES:
                last = status
                self.statuses.append((self.cluster.world.now_ns, node, status))
                self._note_reign(node, group.number, status)
            return effects

        core.take = taken

    def _note_reign(self, node: int, number: int, status: dict[str, Any]) -> None:
        era = next((name for name in ERAS if isinstance(status.get(name), int)), "")
        term, role = status.get(era, 0), status.get("role", "leader")
        leads, reign = status.get("leader") == node, self._reigning.get((node, number))
        if leads and reign is not None and reign.term == term:
            return
        self._end_reign(node, number)
        if leads:
            words = "leads" + (f" {era} {term}" if era else "") + (f" as {role}" if role != "leader" else "")
            self.reigns.append(Reign(node, term, self.cluster.world.now_ns, -1, words))
            self._reigning[node, number] = self.reigns[-1]

    def _end_reign(self, node: int, number: int) -> None:
        reign = self._reigning.pop((node, number), None)
        if reign is not None:
            reign.end_ns = self.cluster.world.now_ns

    def _listen(self, client: SimulatedClient) -> None:
        send, end, compared = client.send, client.end, client.compare

        def sent(request: Request) -> None:
            if request.process >= 0 and id(request) not in self._under_way:
                words, now_ns = command_of(request.operation), self.cluster.world.now_ns
                asked = Asked(client.plan.number, client.node, words, now_ns, key=request.operation.key)
                self.asked.append(asked)
                self._under_way[id(request)] = (request, asked)
            send(request)

        def ended(request: Request, outcome: str) -> None:
            self._ended(request, outcome)
            end(request, outcome)

        def compared_or_read(request: Request) -> None:
            failed = request.wanted == 3 and request.replies[2] is None
            self._ended(request, "fail" if failed else "ok")
            compared(request)

        client.send = sent  # type: ignore[method-assign]
        client.end = ended  # type: ignore[method-assign]
        client.compare = compared_or_read  # type: ignore[method-assign]

    def _ended(self, request: Request, outcome: str) -> None:
        under_way = self._under_way.pop(id(request), None)
        if under_way is not None:
            asked = under_way[1]
            asked.end_ns = self.cluster.world.now_ns
            asked.outcome = outcome
            if outcome == "ok" and request.replies:
                reply = request.replies[1] if len(request.replies) == 2 else request.replies[-1]
                asked.answer = "nothing" if reply is None else shortened(str(reply).rstrip("."), 60)
