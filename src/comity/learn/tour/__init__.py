"""`comity tour`: twelve distributed-systems concepts, each demonstrated on a live cluster.

`steps` holds the text, commands and expected replies. `playground` runs the cluster and executes typed
commands, and `tcp_proxy` partitions it without root. The user interface is `comity.cli.tour`.
"""
