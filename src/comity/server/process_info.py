"""Reads the facts about this process that INFO and MEMORY report."""

import os
import resource
import sys
from collections.abc import Callable

from comity.system.calls import heap_bytes, resident_bytes, thread_usage, trim_heap
from comity.system.limits import usable_memory_bytes


class LocalProcess:
    """The implementation of `ProcessInfo` for a real process. `port` returns the port for Redis clients."""

    def __init__(self, port: Callable[[], int], data_path: str = "") -> None:
        self._port, self._data_path = port, data_path

    def server_fields(self) -> dict[str, object]:
        """Return the operating system, the process ID and the like."""
        system = os.uname()
        return {
            "os": f"{system.sysname} {system.release} {system.machine}",
            "process_id": os.getpid(),
            "tcp_port": self._port(),
            "executable": sys.executable,
            "data_dir": self._data_path,
        }

    def cpu_fields(self) -> dict[str, object]:
        """Return the CPU time of the process, of its children and of the calling thread, in seconds."""
        usages = {
            "": resource.getrusage(resource.RUSAGE_SELF),
            "_children": resource.getrusage(resource.RUSAGE_CHILDREN),
        }
        if (thread := thread_usage()) is not None:
            usages["_main_thread"] = thread
        fields: dict[str, object] = {}
        for suffix, usage in usages.items():
            fields[f"used_cpu_sys{suffix}"] = f"{usage.ru_stime:.6f}"
            fields[f"used_cpu_user{suffix}"] = f"{usage.ru_utime:.6f}"
        return fields

    def memory_fields(self) -> dict[str, int]:
        """Return the sizes of the process, of its heap and of the memory that it may use, in bytes."""
        fields = {"used_memory_rss": resident_bytes(), "total_system_memory": usable_memory_bytes()}
        fields["allocator_allocated"], fields["allocator_active"] = heap_bytes()
        return {name: size for name, size in fields.items() if size > 0}

    def release_memory(self) -> None:
        """Return free heap memory to the operating system, if the allocator can."""
        trim_heap()
