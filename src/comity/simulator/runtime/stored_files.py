"""The scrub's access to a simulated disk. The simulated storage engine has no files."""

from comity.node.scrub.files import StoredFiles
from comity.simulator.runtime.disk import Disk


class SimulatedFiles(StoredFiles):
    """The WAL segments of a simulated disk, and the scrub's progress on it."""

    has_wal = True

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def read_segment(self, name: str, offset: int, size: int) -> bytes:
        return bytes(self._disk.files.get(name, b"")[offset : offset + size])

    def load_progress(self) -> bytes:
        return self._disk.scrub_progress

    def save_progress(self, data: bytes) -> None:
        self._disk.scrub_progress = data
