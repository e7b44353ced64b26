"""The kafka workload: one log per key. Offsets may have gaps, and polls may be stale.

It has its own checker because the kafka type in `comity.checkers` requires real-time order, which this
workload does not guarantee, and ignores the offset at which a poll starts.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Annotated, Any

import msgspec

from comity.checkers import History, Operation
from comity.replica import SeededRng
from comity.workbench.settings import Settings
from comity.workbench.workloads.base import (
    Finding,
    Judgement,
    Request,
    Script,
    Workload,
    field,
    final_operations,
    may_see,
    node_of,
    succeeded,
)

SENDS_PER_NEW_KEY = 32
"""The number of sends, to all keys together, after which a new key is added."""
ACTIVE_KEYS = 3
"""The number of newest keys that a client picks up at the start of each batch of requests."""
Offset = Annotated[int, msgspec.Meta(ge=0, lt=2**63 - 1)]


class Kafka(Workload):
    name = "kafka"
    promise = "Each message has a unique offset, and polls neither skip nor lose messages."
    settles = True

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self.keys = [str(key) for key in range(ACTIVE_KEYS)]

    def requests(self, node: str, stream: SeededRng) -> Script:
        while True:
            keys = self.keys[-ACTIVE_KEYS:]
            body = {"type": "list_committed_offsets", "keys": keys}
            committed = yield Request(body, value=keys, result=field("offsets", dict[str, int]))
            offsets = {key: max(0, (committed or {}).get(key, 0)) for key in keys}
            for _ in range(stream.between(4, 12)):
                if stream.chance(0.6):
                    yield self._send(stream.pick(keys))
                elif reached := _advance_offsets(offsets, (yield _poll(offsets))):
                    yield Request({"type": "commit_offsets", "offsets": reached}, value=reached)

    def _send(self, key: str) -> Request:
        """Return a request that sends a new message to `key`. Every `SENDS_PER_NEW_KEY`th call also
        adds a key.
        """
        number = next(self.numbers)
        if number % SENDS_PER_NEW_KEY == 0:
            self.keys.append(str(len(self.keys)))
        return Request({"type": "send", "key": key, "msg": number}, key, number, field("offset", Offset))

    def final(self, node: str) -> Script:
        offsets = dict.fromkeys(self.keys, 0)
        while _advance_offsets(offsets, (yield _poll(offsets))):
            pass

    def judge(self, history: History) -> Judgement:
        return self.found(history, _findings(history))


def _poll(offsets: dict[str, int]) -> Request:
    """Return a request that polls each key from its offset."""
    shape = dict[str, list[tuple[Offset, int]] | None]
    return Request({"type": "poll", "offsets": dict(offsets)}, None, dict(offsets), field("msgs", shape))


def _advance_offsets(offsets: dict[str, int], polled: dict[str, Any] | None) -> dict[str, int]:
    """Advance `offsets` past the polled messages, and return the last offset of each key that had
    new ones.
    """
    last = {key: max(pairs)[0] for key, pairs in (polled or {}).items() if pairs and key in offsets}
    reached = {key: offset for key, offset in last.items() if offset >= offsets[key]}
    offsets.update({key: offset + 1 for key, offset in reached.items()})
    return reached


def _entries(operations: list[Operation]) -> Iterator[tuple[str, int, int, Operation]]:
    """Yield (key, offset, message, operation) for every log entry that a send or poll reveals."""
    for each in operations:
        if each.f == "send":
            yield each.key, each.result, each.value, each
        else:
            yield from ((key, at, message, each) for key, pairs in each.result for at, message in pairs or ())


def _findings(history: History) -> Iterator[Finding]:
    sends = {(each.key, each.value): each for each in history.operations if each.f == "send"}
    logs: dict[str, dict[int, tuple[int, Operation]]] = defaultdict(dict)
    places: dict[int, tuple[int, Operation]] = {}
    for key, offset, message, each in _entries(succeeded(history, "send") + succeeded(history, "poll")):
        detail = f"{node_of(each)} has message {message} at offset {offset} of key {key!r:.50}"
        if (key, message) not in sends or not may_see(each, sends[key, message]):
            yield "made-up", f"{detail}, but it was rejected or never sent.", (each,)
        other, first = logs[key].setdefault(offset, (message, each))
        if other != message:
            yield "shared-offset", f"{detail}, where {node_of(first)} has message {other}.", (first, each)
        other, first = places.setdefault(message, (offset, each))
        if other != offset:
            yield "duplicate", f"{detail}, and {node_of(first)} has it at offset {other}.", (first, each)
    for poll in succeeded(history, "poll"):
        yield from _check_poll(poll, logs)
    yield from _check_sends(history)
    yield from _check_commits(history)


def _check_poll(poll: Operation, logs: dict[str, dict[int, tuple[int, Operation]]]) -> Iterator[Finding]:
    """Check that a poll's offsets increase from the requested one, and skip no entry known in `logs`."""
    requested = dict(poll.value)
    for key, pairs in poll.result:
        if not pairs or key not in requested:
            continue
        offsets = [offset for offset, _ in pairs]
        detail = (
            f"{node_of(poll)} answered a poll of key {key!r} from {requested[key]} "
            f"with offsets {offsets!s:.200}"
        )
        if any(one >= other for one, other in pairwise([requested[key] - 1, *offsets])):
            yield "poll-out-of-order", f"{detail}.", (poll,)
        elif skipped := {each for each in logs[key] if requested[key] <= each < offsets[-1]}.difference(
            offsets
        ):
            yield "skipped", f"{detail}, skipping {min(skipped)}.", (logs[key][min(skipped)][1], poll)


def _check_sends(history: History) -> Iterator[Finding]:
    """Find a client's sends whose offsets decrease, and acknowledged or polled messages that no final poll
    returned. Losses count only if some node's final polls reached the end of the logs.
    """
    polls = final_operations(history, "poll")
    kept = {message for _, _, message, _ in _entries(polls)}
    last_polls = {node_of(poll): poll for poll in polls}
    ends = [poll for poll in last_polls.values() if not any(pairs for _, pairs in poll.result)]
    latest: dict[tuple[object, str], Operation] = {}
    for send in succeeded(history, "send"):
        detail = f"{node_of(send)} gave message {send.value} offset {send.result} of key {send.key!r}"
        if (before := latest.get((send.process, send.key))) and before.result > send.result:
            yield "send-out-of-order", f"{detail}, after {before.result} for the same client.", (before, send)
        latest[send.process, send.key] = send
        if ends and send.value not in kept:
            yield "lost", f"{detail}, but no final poll returned it.", (send, ends[0])
    kept |= {send.value for send in succeeded(history, "send")}
    for key, offset, message, poll in _entries(succeeded(history, "poll") if ends else []):
        if message not in kept:
            kept.add(message)
            detail = f"{node_of(poll)} returned message {message} at offset {offset} of key {key!r:.50}"
            yield "lost", f"{detail}, but no final poll returned it.", (poll, ends[0])


def _check_commits(history: History) -> Iterator[Finding]:
    """Find listed committed offsets that are more than one past any that a client committed, which would make
    a consumer miss messages. Stale offsets are allowed.
    """
    commits: dict[str, list[tuple[int, Operation]]] = defaultdict(list)
    for each in history.operations:
        if each.f == "commit_offsets":
            for key, offset in each.value:
                commits[key].append((offset, each))
    for listing in succeeded(history, "list_committed_offsets"):
        for key, offset in listing.result:
            if offset > max((at + 1 for at, commit in commits[key] if may_see(listing, commit)), default=0):
                detail = f"{node_of(listing)} has key {key!r:.50} committed up to {offset}"
                yield "commit-ahead", f"{detail}, beyond any offset that a client committed.", (listing,)
