"""Tendermint: a log that tolerates f Byzantine replicas out of 3f+1 (Buchman, Kwon & Milosevic 2018)."""

from comity.protocols.byzantine.core import ByzantineCore
from comity.protocols.byzantine.guarantees import promise
from comity.protocols.byzantine.messages import CODEC
from comity.protocols.byzantine.options import ByzantineOptions
from comity.replica import Protocol

__all__ = ["PROTOCOL", "ByzantineCore", "ByzantineOptions"]

PROTOCOL = Protocol(
    name="byzantine",
    summary=(
        "replicated log with signed votes: linearizable while fewer than a third of the replicas are "
        "Byzantine"
    ),
    options=ByzantineOptions,
    codec=CODEC,
    build=ByzantineCore,
    promise=promise,
    chartered=True,
)
