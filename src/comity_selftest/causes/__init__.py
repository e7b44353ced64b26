"""The `unexplained` check: each error, delay, closed connection and election needs a cause of its kind.

- `watch` observes a cluster's connections and logs, whichever workload runs on it, and gives the verdict.
- `conversation` pairs the requests and replies of one connection.
- `symptoms` lists what can go wrong, and which causes can produce it.
- `sources` records the causes: faults, operators' actions, contention and load.
- `timeline` holds them, and decides whether one could reach a node.

A fault of `Nemesis` is a cause by itself, and `sources.FAULTS` narrows what it explains. A failure that is
injected elsewhere calls `Environment.record_event(node, "fault NAME")` when it strikes.
"""
