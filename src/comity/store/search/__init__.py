"""Search indexes over hashes and JSON documents: their definitions, queries and replicated trees.

Apart from `comity.node.search`, other packages import only `definitions` and `replica`.
"""
