"""MULTI/EXEC, scripts, and commands whose keys are in several groups.

Each of them is a `Transaction` (`transaction.py`), and passes through the same stages, one folder each:

    route/      finds its groups, checks that they accept it (`participants.py`), and chooses its path
    execute/    runs it on this node, on an overlay that buffers its writes; `lua/` runs its scripts
    validate/   collects the versions that it has read or watched, and checks that they are current
    commit/     applies its writes, through one group's log or by two-phase commit
    reply/      answers the client

The path depends on the number of groups, and on whether the commands can go to them as they are. Those that
can are executed by the groups, during the commit. Groups also check the versions then, atomically.

    Transaction                               execute      validate     commit
    MULTI in one group                        -            -            one_group
      the same, if it is long and only reads  on_view      -            -
      the same, if it is small and whole      -            -            route/direct
    script in one group, or MULTI with one    replica      read_sets    one_group
      the same, if it writes nothing          replica      read_only    -
    MSET, DEL, MULTI with a group per command -            -            coordinator
      the same if it only reads, or MGET      -            lock_free    -
    FLUSHDB or FLUSHALL in several groups     -            -            coordinator
    anything else in several groups           fetched      read_sets    coordinator
      the same, if it writes nothing          fetched      lock_free    -

A pipeline across groups runs as a MULTI, whose locks can be revoked (`commit/revocable.py`).

A stage imports only later ones, which `make lint` checks. If an attempt fails, the stage passes the reason to
`retries.py`, which alone decides whether to route again, execute again, or give up, and with which error.
`reply/order.py` alone answers a transaction, or puts its command back in the connection's queue.
"""
