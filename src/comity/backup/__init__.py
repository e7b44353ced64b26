"""Back-ups, and new clusters made of what is left of old ones.

    nodes -> taker -> spool -> archive -> replay ---> image -> founding: a new cluster
                          data directories -> survivors -^       `-> beside: a keyspace of a live one

`service` is the process that takes a back-up. `packs` is what it writes, `targets` where to. What nodes do
for it is in `comity.node.dispatch`.
"""
