"""The front's link to the cluster: batched commands on the map, and the headers of responses."""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from itertools import chain
from typing import Any

import redis
from aetcd.rpc import rpc_pb2 as pb

from comity.client.call import MAX_DEDUPLICATED_WRITES, Call
from comity.client.commands import CommandInfo, Request
from comity.client.errors import DEFINITE_FAILURES, reply_code
from comity.etcd import errors, place
from comity.etcd.connections import Ask, Word, open_executor
from comity.etcd.errors import RefusedError
from comity.etcd.lanes import Lane, Outcome, Words
from comity.etcd.store_id import open_store
from comity.formats.etcd_stores import is_long
from comity.formats.keyspace_names import store_key
from comity.node.auth.write_gate import STANDBY

NO_LEADER_AFTER_S = 3.0
"""How long the cluster may be silent before it counts as leaderless. A usual election takes less."""
RAFT_TERM = 1
"""The term in every header. Some clients reject a lower one than they have seen, and comity's own terms start
again when a keyspace moves to other shards.
"""

_READ = CommandInfo(idempotent=True)
_BLOCKING_READ = CommandInfo(idempotent=True, blocks=True)
_WRITE = CommandInfo(takes_request_id=True)


def id_of(text: bytes) -> int:
    """Return a stable, positive ID of 63 bits."""
    return int.from_bytes(blake2b(text, digest_size=8).digest()) >> 1 or 1


class Link:
    """Sends commands to the map. Reads are linearizable, and writes are executed at most once.

    Calls raise `CallError`. Each kind of call has its own lane, so that no listing delays a single read, and
    no flood of writes ends a lease.
    """

    def __init__(self, url: str, keyspace: str, advertised_url: str) -> None:
        self.keyspace = keyspace
        self.key = store_key(keyspace)
        self.member_id = id_of(advertised_url.encode())
        self.cluster_id = 0
        self.revision = 0
        """The highest revision that this front has seen, since any renumbering."""
        self.on_renumbering: list[Callable[[], None]] = []
        self.problem: Exception | None = None
        """Why the latest pipeline has failed, or None if it has not."""
        self._silent_since_s: float | None = None
        self._cut_off_since_s: float | None = None
        self._executor = open_executor(url, self._open_map)
        self.reads = Lane(partial(self._send, _READ), 64, 4)
        self.scans = Lane(partial(self._send, _READ), 8, 4)
        """For the reads whose reply can be a whole page."""
        self.writes = Lane(partial(self._send, _WRITE), MAX_DEDUPLICATED_WRITES, 4)
        self.puts = Lane(self._send_puts, 256, 4)
        """For puts without options, as pairs of a name and a value. A batch is one command."""
        self.renewals = Lane(partial(self._send, _WRITE), MAX_DEDUPLICATED_WRITES, 4)
        self.others = Lane(partial(self._execute, _READ), 64, 2)
        """For commands that are safe to repeat, and not on the map."""
        self.logins = Lane(partial(self._execute, _READ), 1, 4)
        """The same, for the slow checks of passwords."""

    def read(self, *words: Word) -> asyncio.Future[Any]:
        """Send a read with a small reply."""
        return self.reads.submit(words)

    def write(self, *words: Word) -> asyncio.Future[Any]:
        """Send a small write."""
        return self.writes.submit(words)

    async def read_alone(self, *words: Word) -> Any:
        """Send a read, which may block, on a connection of its own."""
        replies, failure = await self._send(_BLOCKING_READ, [words])
        if failure is not None:
            raise failure()
        if isinstance(replies[0], Exception):
            raise errors.translate(replies[0])
        return replies[0]

    async def current_revision(self) -> int:
        """Return the map's revision, by a linearizable read."""
        revision: int = (await self.read(b"REV.INFO", self.key))[0]
        return revision

    def header(self, revision: int) -> Any:
        """Return the header of a response."""
        return pb.ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.member_id, revision=revision, raft_term=RAFT_TERM
        )

    @property
    def has_leader(self) -> bool:
        """False while the map has not answered for a few seconds."""
        return self._silent_since_s is None or time.monotonic() - self._silent_since_s < NO_LEADER_AFTER_S

    def note_cut_off(self) -> bool:
        """Return whether, in the present silence, a call of this method has found no node reachable."""
        if all(each.unreachable for each in self._executor.members.all_nodes()):
            self._cut_off_since_s = self._silent_since_s
        return self._silent_since_s is not None and self._cut_off_since_s == self._silent_since_s

    async def check_place(self) -> None:
        """Close all connections if the keyspace has become unfit, so that each call says why it fails."""

        async def ask(*words: Word) -> Any:
            return await self.others.submit(words)

        try:
            await place.check(ask, self.keyspace)
        except RefusedError:
            self._executor.pool.close(in_use=True)

    async def close(self) -> None:
        """Cancel all calls, and close the connections."""
        for lane in (self.reads, self.scans, self.writes, self.puts, self.renewals, self.others, self.logins):
            await lane.close()
        self._executor.close(in_use=True)

    async def _open_map(self, ask: Ask) -> None:
        seen = self.revision
        cluster, revision = await open_store(ask, self.keyspace, seen)
        if is_long(seen) and is_long(self.revision) and not is_long(revision):
            self.revision = 0  # The map would have jumped above `seen`, unless an operator has renumbered it.
            for callback in self.on_renumbering:
                callback()
        self.cluster_id, self.revision = id_of(cluster), max(self.revision, revision)
        if self.keyspace.encode() not in self._executor.members.keyspaces:
            self._executor.members.mark_outdated()

    async def _send_puts(self, pairs: Sequence[Words]) -> Outcome:
        """Return the replies that REV.PUT would give for each pair."""
        outcome = await self._send(_WRITE, [(b"REV.MPUT", self.key, *chain.from_iterable(pairs))])
        if not outcome.replies or isinstance(reply := outcome.replies[0], Exception):
            return outcome._replace(replies=outcome.replies * len(pairs))
        return Outcome([[revision] for revision in range(reply[0] - len(pairs) + 1, reply[0] + 1)])

    async def _send(self, info: CommandInfo, commands: Sequence[Words]) -> Outcome:
        """Execute commands on the map, each of whose replies begins with its revision."""
        seen = self.revision
        if self._silent_since_s is None and not info.blocks:
            self._silent_since_s = time.monotonic()
        outcome = await self._execute(info, commands)
        revisions = [reply[0] for reply in outcome.replies if type(reply) is list]
        if not revisions:
            if outcome.failure is None and not any(map(_is_rejection, outcome.replies)):
                self._silent_since_s = None
            return outcome
        if min(revisions) < seen:
            # The map has gone back. No client may see this, and the next connection opens it again.
            self._executor.pool.close(in_use=True)
            return Outcome([], errors.no_leader if info.idempotent else errors.timed_out)
        self.revision, self._silent_since_s = max(self.revision, *revisions), None
        return outcome

    async def _execute(self, info: CommandInfo, commands: Sequence[Words]) -> Outcome:
        executor, keys = self._executor, [self.key]
        # The routing table may be older than the keyspace, which `place` has found to have a log.
        keyspace = executor.members.keyspace_of(self.key)._replace(logged=True)
        group = keyspace.shards.group_of(self.key)
        call = Call([Request(words, info, keys, keyspace, group, True) for words in commands])
        call.is_ordered = False
        try:
            retry_state = await executor.begin_call()
            connection = await executor.acquire(executor.members.leader(keyspace, group), retry_state)
            try:
                await executor.execute(call, connection, retry_state)
            finally:
                executor.pool.release(connection)
        except (redis.RedisError, RefusedError) as error:
            self.problem = cause = error.__cause__ if isinstance(error.__cause__, Exception) else error
            return Outcome(
                call.replies, errors.timed_out if call.outcome_unknown else partial(errors.translate, cause)
            )
        self.problem = None
        if call.replies and _needs_opening(call.replies[-1]):
            executor.pool.close(in_use=True)
        return Outcome(call.replies)


def _needs_opening(reply: Any) -> bool:
    """Return whether the map was dropped, or is a standby's copy that must be opened after the promotion."""
    if isinstance(reply, redis.ReadOnlyError):
        return STANDBY.endswith(str(reply))
    return isinstance(reply, redis.ResponseError) and reply_code(reply) == "REPLACED"


def _is_rejection(reply: Any) -> bool:
    return isinstance(reply, Exception) and reply_code(reply) in DEFINITE_FAILURES
