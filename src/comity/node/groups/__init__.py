"""Who carries out commands on keys. `directory.py` says which keyspace a key belongs to, and who serves that.

`served.py` is what a node asks of every keyspace alike; nobody asks one for its type. `log.py` is a log with
its state machine, and has its `writes.py` and `reads.py`; `registers.py` replicates each key on its own;
`remote.py` has other nodes do it. `holdings.py` builds them and lets them go.

What must hold: a command is answered once, with what is certain: refused only if it was not done and never
will be. Whatever waits has a bound in `Bounds`, and is refused beyond it.

What belongs here next: a shard is one more class with `take`.
"""
