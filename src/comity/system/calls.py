"""The system calls that Linux has and other systems may lack, each with a portable fallback.

The fallbacks are written for macOS. They are tested on Linux with the calls removed, not on a Mac.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import resource
import socket
import sys
import termios
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

PROC = "/proc"

# -- files

ZEROS_PER_WRITE = 1 << 20
_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY})


class FileCalls(Protocol):
    """The functions of `os` that make data durable or reserve disk space. All raise `OSError`."""

    def fsync(self, fd: int, /) -> None:
        """Make a file's data and metadata survive a power failure."""

    def fdatasync(self, fd: int, /) -> None:
        """Make a file's data and size survive a power failure."""

    def posix_fallocate(self, fd: int, offset: int, length: int, /) -> None:
        """Reserve disk space, extending the file with zeros if needed."""


class PortableFileCalls:
    """`FileCalls` for a system that lacks one of them, or whose `fsync` leaves data in the drive's cache."""

    def fsync(self, fd: int, /) -> None:
        """Use F_FULLFSYNC where the system and the file system have it, and otherwise `fsync`."""
        if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            try:
                fcntl.fcntl(fd, full_sync)
                return
            except OSError as error:
                # After an I/O error, a second sync could succeed although the data is lost.
                if error.errno not in _UNSUPPORTED:
                    raise
        os.fsync(fd)

    def fdatasync(self, fd: int, /) -> None:
        """Sync the metadata too."""
        self.fsync(fd)

    def posix_fallocate(self, fd: int, offset: int, length: int, /) -> None:
        """Append zeros up to `offset + length`. Existing bytes stay as they are."""
        size, end = os.fstat(fd).st_size, offset + length
        while size < end:
            size += os.pwrite(fd, bytes(min(ZEROS_PER_WRITE, end - size)), size)


_IS_NATIVE = hasattr(os, "fdatasync") and hasattr(os, "posix_fallocate") and not hasattr(fcntl, "F_FULLFSYNC")
file_calls: FileCalls = os if _IS_NATIVE else PortableFileCalls()
"""On Linux this is `os` itself, so that a WAL append pays nothing for portability."""


def flush_drive_cache(directory: str) -> None:
    """Make durable what a library has synced with plain `fsync`, which macOS leaves in the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            file_calls.fsync(fd)
        finally:
            os.close(fd)


def drop_cached_pages(fd: int, offset: int, size: int) -> None:
    """Have the next read of a part of a file go to the disk, where the system can do that."""
    if hasattr(os, "posix_fadvise"):
        before = offset % resource.getpagesize()  # Only whole pages are dropped.
        os.posix_fadvise(fd, offset - before, before + size + resource.getpagesize(), os.POSIX_FADV_DONTNEED)


def _read_proc(name: str) -> str:
    """Return the text of a file in /proc, or "" if there is none."""
    try:
        with open(f"{PROC}/{name}", "rb") as file:
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def file_system_type(fd: int) -> str:
    """Return the type of the file system that holds an open file, or "" if it is unknown."""
    device = os.fstat(fd).st_dev
    for line in _read_proc("self/mountinfo").splitlines():
        mount, _, source = line.partition(" - ")
        if mount.split(" ")[2:3] == [f"{os.major(device)}:{os.minor(device)}"]:
            return source.partition(" ")[0]
    return ""


def mount_types() -> dict[str, str]:
    """Return the file system type of each mount point; empty if the system does not list them."""
    return {columns[1]: columns[2] for columns in map(str.split, _read_proc("self/mounts").splitlines())}


def machine_id() -> str:
    """Return a name for this machine that lasts until it reboots, and that its containers share."""
    return _read_proc("sys/kernel/random/boot_id").strip() or socket.gethostname()


def is_on_network_storage(path: str) -> bool:
    """Return whether a path is on a network file system. A block device counts as local."""
    kinds, path = mount_types(), os.path.realpath(path)
    while path not in kinds and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return kinds.get(path, "").startswith(("nfs", "cifs", "smb", "ceph", "lustre", "fuse."))


def holds_lock_file(process: int, fd: int) -> bool:
    """Return whether a process holds the `flock` lock file that the caller has opened as `fd`.

    Raises `OSError` if the process does not exist or belongs to another user.
    """
    if os.path.isdir(f"{PROC}/self/fd"):
        files, mine = f"{PROC}/{process}/fd", os.fstat(fd)
        names = set(os.listdir(files)) - ({str(fd)} if process == os.getpid() else set())
        return any(_is_same_file(f"{files}/{name}", mine) for name in names)
    if process <= 0:
        return False
    # Trying the lock could make a starting node fail to get it, so first rule out a process that has exited.
    os.kill(process, 0)
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(fd, fcntl.LOCK_UN)
    return False


def _is_same_file(path: str, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(path), file)
    except OSError:
        return False


# -- processes


def is_running(process: int) -> bool:
    """Return whether the process with this positive ID exists. On Linux, a zombie does not count."""
    try:
        os.kill(process, 0)
    except ProcessLookupError, OverflowError:
        return False
    except PermissionError:
        pass  # It belongs to another user.
    return _read_proc(f"{process}/stat").rpartition(")")[2].split()[:1] != ["Z"]


def peak_resident_bytes() -> int:
    """Return the most memory that this process has had resident."""
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def resident_bytes() -> int:
    """Return the resident memory of this process, or its peak if the system reports only that."""
    pages = _read_proc("self/statm").split()[1:2]
    return int(pages[0]) * resource.getpagesize() if pages else peak_resident_bytes()


def anonymous_bytes() -> int:
    """Return the resident memory of this process that no file backs, or 0 if that is unknown."""
    pages = _read_proc("self/statm").split()[1:3]
    return (int(pages[0]) - int(pages[1])) * resource.getpagesize() if pages else 0


def cpu_wait_ns() -> int:
    """Return the total time that the main thread was runnable but waiting for a CPU, or 0 if unknown."""
    waited = _read_proc("self/schedstat").split()[1:2]
    return int(waited[0]) if waited else 0


def thread_cpu_clock() -> Callable[[], int]:
    """Return a function with which any thread can read the calling thread's CPU time in nanoseconds. It
    returns 0 if the system has no such clock, or the thread has ended.
    """
    if not hasattr(time, "pthread_getcpuclockid"):
        return lambda: 0
    clock = time.pthread_getcpuclockid(threading.get_ident())

    def read() -> int:
        try:
            return time.clock_gettime_ns(clock)
        except OSError:
            return 0

    return read


def thread_usage() -> resource.struct_rusage | None:
    """Return the resource usage of the calling thread, or None if the system does not report it."""
    return resource.getrusage(resource.RUSAGE_THREAD) if hasattr(resource, "RUSAGE_THREAD") else None


def _threads_named(prefix: str) -> list[int]:
    """Return the IDs of this process's threads whose names start with `prefix`, or none without /proc."""
    try:
        threads = os.listdir(f"{PROC}/self/task")
    except OSError:
        return []
    return [int(thread) for thread in threads if _read_proc(f"self/task/{thread}/comm").startswith(prefix)]


def set_thread_priority(name_prefix: str, nice: int) -> None:
    """Set the nice value of the threads with such a name. Only Linux gives each thread its own."""
    for thread in _threads_named(name_prefix):
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, thread, nice)


def threads_cpu_ticks(name_prefix: str) -> int:
    """Return the CPU time of the threads with such a name in clock ticks, or 0 if it is unknown."""
    # User and system time are the 12th and 13th field after the name, which may contain spaces.
    stats = (_read_proc(f"self/task/{thread}/stat") for thread in _threads_named(name_prefix))
    return sum(int(ticks) for stat in stats for ticks in stat.rpartition(")")[2].split()[11:13])


def file_limits(process: int) -> tuple[int | None, int | None]:
    """Return a process's hard limit on open files and its soft limit on file size; None means unlimited.

    For process 0, or without /proc, these are the limits of this process, which its children inherit.
    """
    if not (process and (lines := _read_proc(f"{process}/limits").splitlines())):
        files, size = (
            resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            resource.getrlimit(resource.RLIMIT_FSIZE)[0],
        )
        unlimited = resource.RLIM_INFINITY
        return (None if files == unlimited else files), (None if size == unlimited else size)
    by_name = {
        line[:26].strip(): [int(word) if word.isdigit() else None for word in line[26:].split()]
        for line in lines
    }
    return by_name["Max open files"][1], by_name["Max file size"][0]


def raise_open_file_limit(wanted: int) -> int:
    """Raise the soft limit on open files towards `wanted`, and return how many of those are allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    while limit > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return limit
        except OSError, ValueError:  # macOS has a maximum below the hard limit that it reports.
            limit = limit * 7 // 8
    return soft


# -- the C allocator

_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8
"""glibc's `mallopt` parameter numbers M_TRIM_THRESHOLD, M_MMAP_THRESHOLD and M_ARENA_MAX."""
_MALLINFO_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
_libc = ctypes.CDLL(None)


class _MallocInfo(ctypes.Structure):
    """The `struct mallinfo2` of glibc."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in _MALLINFO_FIELDS.split())


def set_malloc_thresholds(trim_bytes: int, mmap_bytes: int) -> None:
    """Set how much freed memory malloc keeps, and from which size it uses mmap, if the allocator can."""
    if (mallopt := getattr(_libc, "mallopt", None)) is not None:
        mallopt(_TRIM_THRESHOLD, trim_bytes)
        mallopt(_MMAP_THRESHOLD, mmap_bytes)


def limit_malloc_arenas(count: int) -> None:
    """Make all threads share this many heaps, if the allocator can and the environment has no limit."""
    if (mallopt := getattr(_libc, "mallopt", None)) is not None and "MALLOC_ARENA_MAX" not in os.environ:
        mallopt(_ARENA_MAX, count)


def heap_bytes() -> tuple[int, int]:
    """Return the bytes that malloc has handed out and those that it holds; zeros if it does not tell."""
    if (mallinfo := getattr(_libc, "mallinfo2", None)) is None:
        return 0, 0
    mallinfo.restype = _MallocInfo
    heap = mallinfo()
    return heap.uordblks + heap.hblkhd, heap.arena + heap.hblkhd


def skip_earlier_exit_handlers() -> None:
    """Make this process exit without the C exit handlers that it has so far, if glibc is in use.

    Python's handlers still run, and C's streams are flushed.
    """
    if (on_exit := getattr(_libc, "on_exit", None)) is not None:
        on_exit(_libc["_exit"], None)  # The latest handler runs first, and is given the exit status.
        _libc["__cxa_atexit"](_libc.fflush, None, None)


def trim_heap() -> None:
    """Return free heap memory to the operating system, if the allocator can."""
    if (trim := getattr(_libc, "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


# -- sockets


def _set_tcp_option(connection: Any, value: int, *names: str) -> None:
    """Set a TCP option by the first of its names that this system has, if any."""
    for name in names:
        if hasattr(socket, name):
            # macOS rejects options once the other end has reset the connection. The next read reports that.
            with contextlib.suppress(OSError):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
            return


def tune_connection(connection: socket.socket, idle_s: int) -> None:
    """Disable Nagle's algorithm, and enable keepalive, which detects a dead peer in about twice `idle_s`.
    An `idle_s` of 0 disables keepalive.
    """
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, int(idle_s > 0))
    _set_tcp_option(connection, 1, "TCP_NODELAY")
    if not idle_s:
        return
    idle_s = min(idle_s, 32767)  # Linux rejects more.
    _set_tcp_option(connection, idle_s, "TCP_KEEPIDLE", "TCP_KEEPALIVE")
    _set_tcp_option(connection, max(1, idle_s // 3), "TCP_KEEPINTVL")
    _set_tcp_option(connection, 3, "TCP_KEEPCNT")


def unacknowledged_bytes(connection: socket.socket) -> int:
    """Return how much of a socket's output the kernel still holds, or 0 if the system does not tell."""
    try:
        return int.from_bytes(fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError, ValueError:  # A closed socket has a negative descriptor.
        return 0


def set_ack_timeout(connection: socket.socket, timeout_s: int) -> None:
    """Close the connection when sent data stays unacknowledged for this long, if the system can."""
    _set_tcp_option(connection, timeout_s * 1000, "TCP_USER_TIMEOUT")
