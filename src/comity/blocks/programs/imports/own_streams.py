"""The standard streams of a process that is started by name."""

from typing import Any, Self


class OwnStream:
    """Writes to the test's stream, which stays open when the process closes this one."""

    def __init__(self, real: Any) -> None:
        self._real, self.closed = real, False

    @property
    def buffer(self) -> OwnStream:
        """The binary stream. Programs wrap it to change the encoding, and a wrapper closes it."""
        return OwnStream(self._real.buffer)

    def detach(self) -> OwnStream:
        """Return the binary stream."""
        self.close()
        return self.buffer

    def write(self, data: Any) -> Any:
        """Write, unless it is closed."""
        if self.closed:
            raise ValueError("I/O operation on closed file.")
        return self._real.write(data)

    def close(self) -> None:
        """Flush it, and refuse further writes."""
        if not (self.closed or getattr(self._real, "closed", False)):
            self._real.flush()
        self.closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)
