"""Whether a running cluster keeps its promises, seen as its clients see it: see `comity watch`.

`sessions` has the connections, `watched` a keyspace with its history and its verdict.
"""
