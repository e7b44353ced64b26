"""Status and Alarm, which tell etcd's tools how much space the store takes."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from aetcd.rpc import rpc_pb2 as pb

from comity.etcd.access import READ, Access
from comity.etcd.link import RAFT_TERM, Link
from comity.etcd.members import VERSION
from comity.etcd.wire.calls import CallError, Code, Unary


class Space:
    """Answers Status and Alarm. `find_leader` returns the ID of the member that counts as the leader."""

    def __init__(self, link: Link, access: Access, find_leader: Callable[[], Awaitable[int]]) -> None:
        self._link, self._find_leader = link, find_leader
        self.methods: dict[str, Unary] = {
            "Status": access.guard(self._status, READ),
            "Alarm": access.guard(self._alarm, READ),
        }

    async def _status(self, request: Any) -> Any:
        info, leader = await asyncio.gather(self._link.read(b"REV.INFO", self._link.key), self._find_leader())
        revision, size_bytes = info[0], info[6]
        return pb.StatusResponse(
            header=self._link.header(revision),
            version=VERSION,
            dbSize=size_bytes,
            dbSizeInUse=size_bytes,
            leader=leader,
            raftIndex=revision,
            raftAppliedIndex=revision,
            raftTerm=RAFT_TERM,
        )

    async def _alarm(self, request: Any) -> Any:
        if request.action == pb.AlarmRequest.ACTIVATE:
            raise CallError(Code.UNIMPLEMENTED, "comity: alarms cannot be raised; see `comity alerts`")
        return pb.AlarmResponse(header=self._link.header(await self._link.current_revision()))
