"""The version of comity, in a module that any subpackage can import."""

__version__ = "0.10.0"

TOOL_LIBRARY = "comity-tools"
"""The library name that the `comity` command and the key browser report to a node."""
ASK_FOR_ERRORS = (b"CLIENT", b"SETINFO", b"COMITY-OUTAGE", b"error")
"""The command that exempts a connection from `comity-outage wait`."""
ALLOW_ANY_ORDER = (b"CLIENT", b"SETINFO", b"COMITY-ORDER", b"any")
"""The command that lets a connection's commands on different keys run in parallel."""

TRANSACTION_SESSION_SUFFIX = "~comity-txn"
"""A client ID of CLIENT ONCE that ends with this asks for one session for all its transactions."""
