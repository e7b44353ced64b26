"""What a node keeps, without touching a disk: it says what to write, and the shell does.

`journal.py` is the one log of all keyspaces: a turn's records are one frame and one fdatasync. `jobs.py` has
the state engine follow it, one job at a time. `disk.py` knows what is in trouble, and refuses new writes
meanwhile. `reclaimer.py` frees the space of deleted data.

What must hold: a message that a peer may count on leaves when everything written before it is durable. A
segment goes when no keyspace needs it any more.

What belongs here next: encryption, back-up.
"""
