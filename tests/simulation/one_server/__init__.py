"""Concurrent clients at all nodes of a cluster with shards and keyspaces, judged by the rules of one Redis
server. Only replies count.

    python -m tests.simulation.one_server 0 200

`plan` draws the cluster and its faults, `run` takes it through the stages, and `clients` has what the judges
share. Each other module is a judge: its clients, and the rules for their replies.
"""
