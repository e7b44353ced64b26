"""The replication groups that execute commands on keys.

`router.py` maps a key to a `GroupHandle`. The interfaces are in `base.py` and `local.py`, and `factory.py`
creates and removes the implementations: `log/` for protocols with a log, `keyed/` for leaderless protocols,
`external/` for external backends, and `proxy.py` for groups that are replicated on other nodes.
`peers.py` knows the other nodes, and `directory_checks.py` tells it which have lost their data.

Invariants:

- Each command is answered exactly once. It is rejected only if it was not executed and never will be.
- Every queue of commands has a limit, most of them in `NodeLimits`. Commands beyond the limit are rejected.
"""
