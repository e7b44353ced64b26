"""The facts about a node's operating system process that INFO and MEMORY report."""

from typing import Protocol


class ProcessInfo(Protocol):
    """The process of a node, as its I/O driver sees it. A simulated node has none.

    Each method returns fields under their names in INFO, and omits those that the system does not report.
    """

    def server_fields(self) -> dict[str, object]:
        """Return the operating system, the process ID and the like."""

    def cpu_fields(self) -> dict[str, object]:
        """Return the CPU time used, in seconds."""

    def memory_fields(self) -> dict[str, int]:
        """Return the sizes of the process, of its heap and of the machine's memory, in bytes."""

    def release_memory(self) -> None:
        """Return free heap memory to the operating system. May run on any thread."""
