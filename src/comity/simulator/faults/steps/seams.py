"""The seams at which steps fail. They are wrapped only while a case with the fault runs."""

from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from typing import Any

from comity.node.clients.command_info import READ
from comity.node.clients.request import ClientRequest
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, INDETERMINATE, MOVED, NO_QUORUM, OVERLOADED
from comity.node.runtime.messages.core import Relay, Relayed
from comity.node.runtime.turn import EngineCall, Envelope
from comity.protocols.raft import RaftCore
from comity.replica import REASON_BUSY, Refused
from comity.simulator.faults.steps import paths
from comity.simulator.faults.steps.choice import FAILED_STEPS, StepChoice
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.message_names import decode_messages
from comity.simulator.runtime.network import Network
from comity.units import MICROSECOND_NS

Group = LogReplica | KeyedReplica | GroupProxy
Method = Callable[..., None]

MAX_DOUBTED_RELAY = 3
"""The most commands of a lost relay to a backend's replica, whose outcomes no ticket can reveal."""


class Failure(Enum):
    """How a request to a group can end with an unknown outcome."""

    LOST = auto()
    """It is not executed."""
    UNANSWERED = auto()
    """It is executed before its sender gives up."""
    LATE = auto()
    """It is executed afterwards, but keeps its place among the node's writes."""


class FailedSteps:
    """Makes the steps fail that `choice` picks. Errors come at once, and not after the request's deadline."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.choice = StepChoice(cluster)
        self.last_failed_request_ns = -1
        """When a request to a group was last made to fail."""
        self.last_failed_call_ns = -1
        """When a call to a backend was last made to fail."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Wrap the seams for the duration of the block, if the case has the fault."""
        seams: list[tuple[type, str, Method]] = [
            *(
                (each, "submit", self._submit)
                for each in (LogReplica, KeyedReplica, ExternalGroup, GroupProxy)
            ),
            (RaftCore, "propose", self._propose),
            (RaftCore, "administer", self._administer),
            (Network, "send", self._send),
            (NodeContext, "call_engine", self._call_engine),
        ]
        if all(fault.kind != FAILED_STEPS for fault in self._cluster.case.faults):
            seams = []
        originals = [(owner, name, vars(owner)[name]) for owner, name, _ in seams]
        try:
            for owner, name, seam in seams:
                setattr(owner, name, self._wrapped(vars(owner)[name], seam))
            yield
        finally:
            for owner, name, original in originals:
                setattr(owner, name, original)

    def _wrapped(self, original: Method, seam: Method) -> Method:
        def method(*arguments: Any, **options: Any) -> None:
            if self.choice.is_on:
                seam(original, *arguments, **options)
            else:
                original(*arguments, **options)

        return method

    # -- a node's own requests to a group

    def _submit(self, submit: Method, group: Group, request: ClientRequest) -> None:
        failure, finish = self._failure_of(group, request), request.finish
        if failure is None or finish is None:
            submit(group, request)
            return
        process = self._cluster.processes[group.context.node]
        soon = (MICROSECOND_NS, process.deliver, process.generation)
        if isinstance(failure, bytes) or failure is Failure.LOST:
            error = failure if isinstance(failure, bytes) else INDETERMINATE
            request.begin(request.mode, group.number)
            self._cluster.world.after(*soon, group.clients.deliver, [request], [error] * request.count)
        elif failure is Failure.UNANSWERED:
            request.finish = lambda replies: finish([INDETERMINATE] * len(replies))
            submit(group, request)
        else:
            self._cluster.world.after(*soon, finish, [INDETERMINATE] * request.count)
            request.finish = lambda _: None
            submit(group, request)
        self.last_failed_request_ns = self._cluster.world.now_ns

    def _failure_of(self, group: Group, request: ClientRequest) -> Failure | bytes | None:
        """Return how a request fails, or the error that rejects it."""
        host = self._cluster.processes[group.context.node].host
        is_own = next(paths.callers(), "").startswith("groups.internal_requests.")
        if host is None or not is_own or request.finish is None or request.is_pinned:
            return None
        possible: list[Failure | bytes] = [NO_QUORUM]
        if isinstance(group, GroupProxy):
            possible += MOVED, OVERLOADED
        elif isinstance(group, LogReplica) and request.mode != READ:
            possible += HELD, HELD
        may_doubt = request.mode != READ and not request.awaits_outcome(group.context)
        path = paths.of_request(request.commands[0][0], host.metadata_group.catalogue)
        return self.choice.failure(group.context.node, path, possible, list(Failure) if may_doubt else ())

    # -- requests to Raft

    def _propose(self, propose: Method, core: RaftCore, now_ns: int, request: int, payload: bytes) -> None:
        if not self._refuses(core, request, paths.of_proposal()):
            propose(core, now_ns, request, payload)

    def _administer(self, administer: Method, core: RaftCore, now_ns: int, request: int, what: Any) -> None:
        if not self._refuses(core, request, paths.MEMBERSHIP):
            administer(core, now_ns, request, what)

    def _refuses(self, core: RaftCore, request: int, path: str) -> bool:
        """Refuse a request as a leader does during a transfer that then fails."""
        busy = Refused(REASON_BUSY, "a leadership transfer is in progress", core.node)
        if core.leader != core.node or not self.choice.failure(core.node, path, [busy]):
            return False
        core.reply(request, busy)
        return True

    # -- messages and calls

    def _send(self, send: Method, network: Network, source: int, target: int, frame: list[Envelope]) -> None:
        """Lose the whole frame that carries a request or its reply."""
        carried = [paths.BY_ENVELOPE.get(kind) for _, kind, _ in frame]
        decoded = decode_messages(self._cluster.codecs, frame)
        carried += [paths.BY_RAFT_MESSAGE.get(type(message)) for message in decoded]
        link = network.links.get((source, target))
        relayed: list[Sized] = [each.commands for each in decoded if isinstance(each, Relay)]
        relayed += [each.replies for each in decoded if isinstance(each, Relayed)]
        is_too_long = self._cluster.case.settings.backend and sum(map(len, relayed)) > MAX_DOUBTED_RELAY
        if link is None or not link.up or link.cuts or is_too_long:
            send(network, source, target, frame)
            return
        link.cuts += any(self.choice.failure(source, path, (), [True]) for path in filter(None, carried))
        send(network, source, target, frame)
        link.cuts = 0

    def _call_engine(self, call_engine: Method, context: NodeContext, *call: Any) -> None:
        mode = self.choice.failure(
            context.node, paths.of_backend_call(), ["refused"], ["lost", "unanswered", "late"]
        )
        if mode is None:
            call_engine(context, *call)
            return
        self.last_failed_call_ns = self._cluster.world.now_ns
        process = self._cluster.processes[context.node]
        deliver = partial(process.deliver, process.generation)
        self._cluster.backend_link.send(EngineCall(*call), deliver, faulty=False, mode=mode)
