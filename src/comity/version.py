"""The version of comity, in a module that any subpackage can import."""

__version__ = "0.3.0"

TOOL_LIBRARY = "comity-tools"
"""The library name that the `comity` command and the key browser report to a node."""
