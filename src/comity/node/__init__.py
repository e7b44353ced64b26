"""One node without I/O, between a shell and the replication protocols. A newcomer reads this page first.

A shell (`server/`, `simulator/`) tells the `Host` what happened and, once a turn, carries out the `Turn` it
gets back.

`host.py`: the turn; and which part is given which. `context.py`: time, numbers, links, notes, metrics.
`clients/`: connections, the gate that looks at each command once, and who waits. `commands/`: what the node
answers itself, and scripts. `served/`: who carries the others out: a log, registers, or other nodes.
`control/`: which keyspaces there are. `disk/`: the log of the node, and the jobs of the state engine.
`peers.py`: the other nodes. `events.py`, `sight.py`: what has happened, and how all nodes are, for people;
`alerts/`: who is told of what is wrong. `backup/`: what a back-up is given.

A part is given the context and the parts it works with, never the host: so modules do not import each other
in a circle, which `make lint` checks. Who is told something that it must not know gets a callable from the
host.
"""

from comity.node.host import Host
from comity.node.runtime.config import ConfigError, HostConfig, KeyspaceConfig, NodeLimits
from comity.node.runtime.turn import Envelope, Job, JournalWrite, Turn
from comity.node.storage.wal import WriteAheadLog

__all__ = [
    "ConfigError",
    "Envelope",
    "Host",
    "HostConfig",
    "Job",
    "JournalWrite",
    "KeyspaceConfig",
    "NodeLimits",
    "Turn",
    "WriteAheadLog",
]
