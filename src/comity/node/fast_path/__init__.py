"""The fast path: handles the most frequent events of a stable Raft group in one step, without a turn.

Python code that runs once per wake-up is cold, and costs about four times as much as in a loop. A turn asks
every component whether it has work, and a single write wakes three nodes six times. With one client, that
polling costs more than the write. The methods that both paths call also run cold for every lone write, so
work added to them shows in its CPU time. Other replication modes, and subclasses of `RaftCore`, always use
turns.

Rejected alternatives:

- Components report the changes that rule the fast path out. One forgotten report would be a safety bug.
- Private copies of the safety rules. They save calls, but a fix to one copy can miss the other.
- A shortcut in the I/O driver. The simulator could not test it.
- Compiled code. A C front end saved at most 12 %, and Cython without types made the node slower.
"""

from comity.node.fast_path.entry import FastPath
from comity.node.fast_path.output import CollectedOutput, StepOutput

__all__ = ["CollectedOutput", "FastPath", "StepOutput"]
