"""`comity tour`: twelve ideas, each tried on a live cluster.

`stops` has what is said, typed and expected. `playground` is the cluster and carries out a typed line;
`cables` lies between its nodes, so that they can be parted without root. `command` talks to the visitor.
"""
