"""The FT.* commands: a node keeps the definitions in the catalogue, and asks the shards for everything else.

`commands` declares them. `scope` finds the shards of an index, `steps` says what each command asks of them,
and `runner` does the asking, waiting and retrying. `instant` makes a query read one instant.
`settings` has the entries of CONFIG and INFO.
`comity.store.search` has the shards' side. Other packages import only `service`.
"""
