"""The messages that a node exchanges with other processes, apart from those of the replication protocols.

`core.py` has most of those between nodes. The other modules have the messages of one subject each:

    Requests        batched_read, confirmation, outcome, event, publication
    Links           flow, formation, incarnation
    Upkeep          index, progress, repair, scrub
    The dashboard   history
    Other programs  backup, export

Nodes of two releases must understand each other. `tests/releases/schema/schema.txt` records every layout.
"""
