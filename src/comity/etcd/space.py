"""Status and Alarm, which tell etcd's tools whether the store has room.

Unlike etcd's, the alarm NOSPACE is not stored. It is listed for as long as a put would be refused.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd import errors
from comity.etcd.access import READ, Access
from comity.etcd.link import RAFT_TERM, Link
from comity.etcd.members import VERSION
from comity.etcd.wire.calls import CallError, Code, Unary
from comity.formats.etcd_stores import MapInfo

PROBE_INTERVAL_S = 1.0
"""A probe takes an entry of the log, and anyone can ask for `/health`."""
SWEEP_POLL_S = 0.1
STILL_FULL = (
    "comity: the store is still full, see `comity status`; the alarm ends by itself once there is room"
)


class Fullness:
    """Finds out whether the store is full: by its quota, by `maxmemory`, or by a node's disk."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.was_full = False
        """The result of the last `check`."""
        self._node_refuses = False
        self._probed_s = -PROBE_INTERVAL_S
        self._probing = asyncio.Lock()

    async def check(self) -> MapInfo:
        """Update `was_full`, and return the state of the map. Raise `CallError`."""
        info = MapInfo(*await self._link.read(b"REV.INFO", self._link.key))
        if not info.is_full:
            await self._probe()
        self.was_full = bool(info.is_full) or self._node_refuses
        return info

    async def _probe(self) -> None:
        """Send a transaction that a node takes for a put, and that changes nothing."""
        async with self._probing:
            if time.monotonic() - self._probed_s < PROBE_INTERVAL_S:
                return
            self._node_refuses = False  # A refusal comes at once, so this also holds if the caller gives up.
            try:
                await self._link.others.submit((b"REV.TXN", self._link.key, b"ELSE", b"PUT", b"probe", b""))
            except CallError as error:
                is_at_maxmemory = error.message == errors.no_space().message
                self._node_refuses = is_at_maxmemory or isinstance(error, errors.DiskError)
            finally:
                self._probed_s = time.monotonic()


class Space:
    """Answers Status and Alarm. `find_leader` returns the ID of the member that counts as the leader."""

    def __init__(self, link: Link, access: Access, find_leader: Callable[[], Awaitable[int]]) -> None:
        self._link, self._find_leader = link, find_leader
        self.fullness = Fullness(link)
        self.methods: dict[str, Unary] = {
            "Status": access.guard(self._status, READ),
            "Alarm": access.guard(self._alarm, READ),
        }

    async def _status(self, request: Any) -> Any:
        info, leader = await asyncio.gather(self.fullness.check(), self._find_leader())
        return pb.StatusResponse(
            header=self._link.header(info.revision),
            version=VERSION,
            dbSize=info.size_bytes,
            dbSizeInUse=info.size_bytes,
            leader=leader,
            raftIndex=info.revision,
            raftAppliedIndex=info.revision,
            raftTerm=RAFT_TERM,
            errors=[f"memberID:{self._link.member_id} alarm:NOSPACE "] if self.fullness.was_full else [],
        )

    async def _alarm(self, request: Any) -> Any:
        if request.action == pb.AlarmRequest.ACTIVATE:
            raise CallError(Code.UNIMPLEMENTED, "comity: alarms cannot be raised; see `comity alerts`")
        info = await self.fullness.check()
        response = pb.AlarmResponse(header=self._link.header(info.revision))
        if self.fullness.was_full and request.alarm in (pb.NONE, pb.NOSPACE):
            if request.action == pb.AlarmRequest.DEACTIVATE:
                await self._wait_for_room(info)
            response.alarms.add(memberID=self._link.member_id, alarm=pb.NOSPACE)
        return response

    async def _wait_for_room(self, info: MapInfo) -> None:
        """Operators disarm right after a compaction, whose sweep may be about to make room."""
        while self.fullness.was_full and info.has_work:
            await asyncio.sleep(SWEEP_POLL_S)
            info = await self.fullness.check()
        if self.fullness.was_full and not info.is_full:  # The last probe may be older than the sweep.
            await asyncio.sleep(PROBE_INTERVAL_S)
            await self.fullness.check()
        if self.fullness.was_full:
            raise CallError(Code.FAILED_PRECONDITION, STILL_FULL)
