"""`comity import`: what a Redis holds, or its file, into a cluster.

`live` copies from a Redis that runs, while it is being written; `file` from its `dump.rdb`. Both hand values
to `Target`, as Redis itself dumps them.
"""

from comity.cli.import_data import import_

__all__ = ["import_"]
