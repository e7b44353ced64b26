"""Recording of a simulation's messages, leaders and operations for diagrams. It does not affect the run."""

from collections.abc import Sequence
from typing import Any

import msgspec

from comity.checkers import History
from comity.node.groups.local import Replica
from comity.node.runtime.turn import Envelope
from comity.replica.sim_profiles import DiagramStyle
from comity.simulator.generate import run_case
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.message_names import (
    decode_messages,
    names_of,
    shortened,
    status_of,
    to_display_json,
)
from comity.simulator.schedule_text import command_of
from comity.simulator.settings import Case, Client
from comity.simulator.simulation import Result, Simulation
from comity.simulator.workloads.clients import Request, SimulatedClient

FORWARD = "forward"
"""The kind of message that passes a client's request on to another node, or declines it."""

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

MAX_RECORDED_EVENTS = 500_000
"""Maximum number of frames recorded, and of status changes."""
TERM_FIELDS = ("term", "view", "ballot", "epoch")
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
    """The label: the type names of the messages in the frame."""
    messages: tuple[tuple[str, Any], ...] = ()
    """The name and fields of each message in the frame."""


class LeaderSpan(msgspec.Struct):
    """A period in which a replica reported itself as leader. `end_ns` is -1 if it had not ended."""

    node: int
    term: int
    start_ns: int
    end_ns: int
    words: str = ""
    """The label, such as "leads term 3"."""


class Isolation(msgspec.Struct):
    """A period in which all links of a node were cut. `end_ns` is -1 if it had not ended."""

    node: int
    start_ns: int
    end_ns: int = -1


class RecordedOperation(msgspec.Struct):
    """A client operation as shown in a diagram."""

    client: int
    node: int
    words: str
    """The label: the operation as a short command."""
    start_ns: int
    end_ns: int = -1
    outcome: str = ""
    """"ok", "fail" or "info" (indeterminate), or "" if the operation never completed."""
    answer: str = ""
    """The reply of a successful operation, shortened for display."""
    key: str = ""
    violates: bool = False
    """Whether the checker found this operation's result impossible."""


class Recording(msgspec.Struct, kw_only=True):
    """Everything recorded about one simulation for drawing it."""

    case: Case
    result: Result
    frames: list[Frame]
    leader_spans: list[LeaderSpan]
    isolations: list[Isolation]
    operations: list[RecordedOperation]
    events: list[tuple[int, int, str]]
    """(time_ns, node, description) of each lifecycle event and fault."""
    end_ns: int
    history: History
    """The history of the linearizable clients."""
    levels: dict[str, History]
    """The non-empty histories of weaker consistency levels, keyed by "level" or "level-keyspace"."""
    colours: dict[str, str]
    """Message kind -> colour, most informative kind first."""
    began_ns: int = 0
    """Virtual time at which the workload started. The times in the case are relative to it."""
    statuses: list[tuple[int, int, dict[str, Any]]] = []
    """(time_ns, node, scalar status fields) for each change of a replica's status."""


def record(case: Case) -> Recording:
    """Run a case and return its recording."""
    watch = _Recorder()
    result = run_case(case, watch.attach)
    if result.violation is not None and (guilt := result.violation.guilt) is not None:
        for each in watch.operations:
            each.violates = each.start_ns in guilt.asked_ns and each.key in ("", guilt.key)
    return Recording(
        case=case,
        result=result,
        frames=watch.frames,
        leader_spans=watch.leader_spans,
        isolations=watch.isolations,
        operations=watch.operations,
        events=watch.cluster.events,
        end_ns=watch.cluster.world.now_ns,
        history=watch.cluster.history(),
        levels={
            f"{level}-{keyspace}" if keyspace else level: history
            for (level, keyspace), recorder in watch.cluster.recorders_by_level.items()
            if (history := recorder.history()).operations
        },
        colours={drawn.kind: drawn.colour for drawn in watch.styles},
        began_ns=watch.simulation.began_ns,
        statuses=watch.statuses,
    )


class _Recorder:
    """Hooks into a simulation's network, replicas and clients, and collects the parts of a `Recording`."""

    cluster: Cluster

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.leader_spans: list[LeaderSpan] = []
        self.isolations: list[Isolation] = []
        self.operations: list[RecordedOperation] = []
        self.statuses: list[tuple[int, int, dict[str, Any]]] = []
        self._style_kind_by_message: dict[str, str] = {}
        self._open_leader_spans: dict[tuple[int, int], LeaderSpan] = {}
        """The unfinished span of each (node, group number)."""
        self._in_flight: dict[int, tuple[Request, RecordedOperation]] = {}
        """The unanswered requests by `id`, each with its entry in `operations`."""

    def attach(self, simulation: Simulation) -> None:
        cluster = self.cluster = simulation.cluster
        self.simulation = simulation
        self.styles = [*cluster.trial.diagram_styles, *DRAWN]
        cluster.network.on_frame = self._record_frame
        network = cluster.network
        cut, reconnect, heal = network.cut, network.reconnect, network.heal

        def recording_cut(source: int, target: int) -> None:
            cut(source, target)
            self._update_isolations()

        def recording_reconnect(source: int, target: int) -> None:
            reconnect(source, target)
            self._update_isolations()

        def healed() -> None:
            heal()
            self._update_isolations()

        network.cut = recording_cut  # type: ignore[method-assign]
        network.reconnect = recording_reconnect  # type: ignore[method-assign]
        network.heal = healed  # type: ignore[method-assign]
        cluster.watchers.append(self._watch_replica)
        event = cluster.record_event

        def happened(node: int, what: str) -> None:
            """Wrap `Cluster.record_event` to also record a node that is down."""
            event(node, what)
            if node in cluster.processes and cluster.processes[node].host is None:
                self.statuses.append((cluster.world.now_ns, node, {"role": "down"}))
                for number in cluster.codecs:
                    self._end_leadership(node, number)

        cluster.record_event = happened  # type: ignore[method-assign]
        for client in simulation.clients.values():
            self._watch_client(client)
        new_client = simulation.client

        def new_watched_client(plan: Client) -> SimulatedClient:
            self._watch_client(client := new_client(plan))
            return client

        simulation.client = new_watched_client  # type: ignore[method-assign]

    def _record_frame(
        self, source: int, target: int, sent_ns: int, arrival_ns: int, envelopes: Sequence[Envelope]
    ) -> None:
        for node, number in list(self._open_leader_spans):
            host = self.cluster.processes[node].host
            if host is None or number not in host.router.replicas:
                self._end_leadership(node, number)  # The replica is gone, as after a migration.
        if len(self.frames) >= MAX_RECORDED_EVENTS or not (
            messages := decode_messages(self.cluster.codecs, envelopes)
        ):
            return
        names = [names_of(message) for message in messages]
        kinds = {self._kind_of(name) for name, *_ in names}
        kind = next(drawn.kind for drawn in self.styles if drawn.kind in kinds)
        whole = [f"{name}({', '.join(inner)})" if inner else name for name, *inner in names]
        fields = tuple(zip(whole, map(to_display_json, messages), strict=True))
        self.frames.append(
            Frame(source, target, sent_ns, arrival_ns, kind, ", ".join(dict.fromkeys(whole)), fields)
        )

    def _update_isolations(self) -> None:
        for node in self.cluster.processes:
            links = [link for pair, link in self.cluster.network.links.items() if node in pair]
            away = bool(links) and all(link.cuts for link in links)
            open_one = next((each for each in self.isolations if each.node == node and each.end_ns < 0), None)
            if away and open_one is None:
                self.isolations.append(Isolation(node, self.cluster.world.now_ns))
            elif not away and open_one is not None:
                open_one.end_ns = self.cluster.world.now_ns

    def _kind_of(self, name: str) -> str:
        """Return the kind of the style whose keyword is the longest match in a message name.

        If no keyword matches, add a style for that name.
        """
        if name not in self._style_kind_by_message:
            words = {word.lower(): drawn.kind for drawn in reversed(self.styles) for word in drawn.messages}
            fitting = [word for word in words if word in name.lower()]
            self._style_kind_by_message[name] = words[max(fitting, key=len)] if fitting else name
            if not fitting:
                self.styles.insert(-1, DiagramStyle(name, COLOURS[len(self.styles) % len(COLOURS)], ()))
        return self._style_kind_by_message[name]

    def _watch_replica(self, node: int, group: Replica) -> None:
        if group.name.startswith("group") and not self.cluster.trial.prefix:
            return  # A second keyspace beside `default`.
        core: Any = group.core
        take = core.take
        last: dict[str, Any] = {}

        def taken(now_ns: int) -> Any:
            """Wrap the core's `take` to record changes of status and leadership."""
            nonlocal last
            effects = take(now_ns)
            status = {name: value for name, value in status_of(core).items() if isinstance(value, int | str)}
            if status != last and len(self.statuses) < MAX_RECORDED_EVENTS:
                last = status
                self.statuses.append((self.cluster.world.now_ns, node, status))
                self._update_leadership(node, group.number, status)
            return effects

        core.take = taken

    def _update_leadership(self, node: int, number: int, status: dict[str, Any]) -> None:
        era = next((name for name in TERM_FIELDS if isinstance(status.get(name), int)), "")
        term, role = status.get(era, 0), status.get("role", "leader")
        leads, reign = status.get("leader") == node, self._open_leader_spans.get((node, number))
        if leads and reign is not None and reign.term == term:
            return
        self._end_leadership(node, number)
        if leads:
            words = "leads" + (f" {era} {term}" if era else "") + (f" as {role}" if role != "leader" else "")
            self.leader_spans.append(LeaderSpan(node, term, self.cluster.world.now_ns, -1, words))
            self._open_leader_spans[node, number] = self.leader_spans[-1]

    def _end_leadership(self, node: int, number: int) -> None:
        reign = self._open_leader_spans.pop((node, number), None)
        if reign is not None:
            reign.end_ns = self.cluster.world.now_ns

    def _watch_client(self, client: SimulatedClient) -> None:
        send, end, compared = client.send, client.finish_request, client.continue_cas

        def sent(request: Request) -> None:
            if request.history_process >= 0 and id(request) not in self._in_flight:
                words, now_ns = command_of(request.operation), self.cluster.world.now_ns
                asked = RecordedOperation(
                    client.plan.number, client.node, words, now_ns, key=request.operation.key
                )
                self.operations.append(asked)
                self._in_flight[id(request)] = (request, asked)
            send(request)

        def ended(request: Request, outcome: str) -> None:
            self._record_outcome(request, outcome)
            end(request, outcome)

        def recording_continue_cas(request: Request) -> None:
            failed = request.expected_replies == 3 and request.replies[2] is None
            self._record_outcome(request, "fail" if failed else "ok")
            compared(request)

        client.send = sent  # type: ignore[method-assign]
        client.finish_request = ended  # type: ignore[method-assign]
        client.continue_cas = recording_continue_cas  # type: ignore[method-assign]

    def _record_outcome(self, request: Request, outcome: str) -> None:
        under_way = self._in_flight.pop(id(request), None)
        if under_way is not None:
            asked = under_way[1]
            asked.end_ns = self.cluster.world.now_ns
            asked.outcome = outcome
            if outcome == "ok" and request.replies:
                reply = request.replies[1] if len(request.replies) == 2 else request.replies[-1]
                asked.answer = "nothing" if reply is None else shortened(str(reply).rstrip("."), 60)
