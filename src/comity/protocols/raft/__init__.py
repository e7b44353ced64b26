"""Raft: a replicated log with one leader (Ongaro & Ousterhout 2014; Ongaro's thesis, 2014)."""

from comity.protocols.raft.core import RaftCore
from comity.protocols.raft.guarantees import promise
from comity.protocols.raft.messages import CODEC
from comity.protocols.raft.options import RaftOptions
from comity.replica import Protocol

__all__ = ["PROTOCOL", "RaftCore", "RaftOptions"]

PROTOCOL = Protocol(
    name="raft",
    summary="replicated log with an elected leader (Raft)",
    options=RaftOptions,
    codec=CODEC,
    build=RaftCore,
    promise=promise,
    members=True,
)
