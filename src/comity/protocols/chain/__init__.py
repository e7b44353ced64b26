"""Chain replication with apportioned queries (CRAQ): writes flow from head to tail, and any replica reads.

See van Renesse & Schneider, OSDI 2004, and Terrace & Freedman, USENIX ATC 2009.
"""

from comity.protocols.chain.core import ChainCore
from comity.protocols.chain.guarantees import promise
from comity.protocols.chain.messages import CODEC
from comity.protocols.chain.options import ChainOptions
from comity.protocols.chain.records import adopt_view
from comity.replica import Protocol

__all__ = ["PROTOCOL", "ChainCore", "ChainOptions"]

PROTOCOL = Protocol(
    name="chain",
    summary="chain replication: writes pass from head to tail, and every replica serves reads",
    options=ChainOptions,
    codec=CODEC,
    build=ChainCore,
    promise=promise,
    views=True,
    adopt_view=adopt_view,
)
