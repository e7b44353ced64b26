"""The last 24 hours of every node's load, latency and notable events, for the dashboard's charts.

`sampler` measures this node, `timeline` stores and thins out the samples of one node, and `keeper` copies
them between the nodes. Nothing is written to disk: a restarted node gets the history back from its peers.

Samples in a replicated keyspace would survive a full restart, but could not be written without a quorum, and
an idle cluster would keep writing to its disks.
"""
