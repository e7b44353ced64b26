"""Reads the facts about this process that INFO and MEMORY report."""

from __future__ import annotations

import ctypes
import os
import resource
import sys
from collections.abc import Callable

from comity.observe.process import resident_bytes

_MALLINFO_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _MallocInfo(ctypes.Structure):
    """The `struct mallinfo2` of glibc."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in _MALLINFO_FIELDS.split())


class LocalProcess:
    """The implementation of `ProcessInfo` for a real process. `port` returns the port for Redis clients."""

    def __init__(self, port: Callable[[], int]) -> None:
        self._port = port
        self._libc = ctypes.CDLL(None)

    def server_fields(self) -> dict[str, object]:
        """Return the operating system, the process ID and the like."""
        system = os.uname()
        return {
            "os": f"{system.sysname} {system.release} {system.machine}",
            "process_id": os.getpid(),
            "tcp_port": self._port(),
            "executable": sys.executable,
        }

    def cpu_fields(self) -> dict[str, object]:
        """Return the CPU time of the process, of its children and of the calling thread, in seconds."""
        scopes = {"": resource.RUSAGE_SELF, "_children": resource.RUSAGE_CHILDREN}
        if sys.platform == "linux":
            scopes["_main_thread"] = resource.RUSAGE_THREAD
        fields: dict[str, object] = {}
        for suffix, scope in scopes.items():
            usage = resource.getrusage(scope)
            fields[f"used_cpu_sys{suffix}"] = f"{usage.ru_stime:.6f}"
            fields[f"used_cpu_user{suffix}"] = f"{usage.ru_utime:.6f}"
        return fields

    def memory_fields(self) -> dict[str, int]:
        """Return the sizes of the process, of its heap and of the machine's memory, in bytes."""
        fields = {
            "used_memory_rss": resident_bytes(),
            "total_system_memory": os.sysconf("SC_PHYS_PAGES") * resource.getpagesize(),
        }
        if (mallinfo := getattr(self._libc, "mallinfo2", None)) is not None:
            mallinfo.restype = _MallocInfo
            heap = mallinfo()
            fields["allocator_allocated"] = heap.uordblks + heap.hblkhd
            fields["allocator_active"] = heap.arena + heap.hblkhd
        return {name: size for name, size in fields.items() if size > 0}

    def release_memory(self) -> None:
        """Return free heap memory to the operating system, if the allocator can."""
        if (trim := getattr(self._libc, "malloc_trim", None)) is not None:
            trim(ctypes.c_size_t(0))
