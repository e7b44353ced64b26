"""Puts the files of a recovered node in the place of a survivor's, or undoes that after an interruption.

The survivor's directory is not renamed, because it may be a mount point. identity.json moves out first and in
last, so that no node starts on a mix of old and new files. The name of the new files' directory tells whether
the files around it are old or new.
"""

from collections.abc import Sequence
from pathlib import Path

from comity.server.disk.datadir import BEFORE_RECOVERY_PREFIX, SCRATCH_PREFIX, lock_holder
from comity.system.files import make_directory, move

_IDENTITY = "identity.json"


class FileSwap:
    """One exchange of the files in `home`. `stamp` distinguishes it from others. Methods raise `OSError`."""

    def __init__(self, home: Path, stamp: str) -> None:
        self._home, self._stamp = home, stamp
        self.aside = home / f"{BEFORE_RECOVERY_PREFIX}{stamp}"
        """The directory that receives the old files."""
        self._waiting, self._entering = home / f"waiting-{stamp}", home / f"entering-{stamp}"

    def stage(self, new_files: Path) -> None:
        """Take over a directory with the new files."""
        move(new_files, self._waiting)

    def run(self, survivors: Sequence[Path]) -> None:
        """Exchange the files. Rename the other survivors' directories that are siblings, unless they are
        mount points.
        """
        home = self._home
        make_directory(self.aside, 0o700)
        for other in survivors:
            if other != home and other.parent == home.parent and not other.is_mount():
                move(other, other.with_name(f"{other.name}.{self.aside.name}"))
        self._move_out(self.aside)
        move(self._waiting, self._entering)
        self._move_in(self._entering)
        self._entering.rmdir()

    def undo_if_interrupted(self) -> None:
        """Put the old files back, unless all new ones are in place. This can be interrupted too."""
        if (self._entering / _IDENTITY).exists():
            self._move_out(self._entering)
            move(self._entering, self._waiting)
        if self._waiting.exists():
            self._move_in(self.aside)
            for other in self._home.parent.glob(f"*.{self.aside.name}"):
                if not other.with_suffix("").exists():
                    move(other, other.with_suffix(""))
            move(self._waiting, self._home / f"{SCRATCH_PREFIX}{self._stamp}")
            self.aside.rmdir()

    def _move_out(self, directory: Path) -> None:
        staying = {self.aside, self._waiting, self._entering, self._home / "lost+found"}
        for each in sorted(set(self._home.iterdir()) - staying, key=lambda at: (at.name != _IDENTITY, at)):
            move(each, directory / each.name)

    def _move_in(self, directory: Path) -> None:
        for each in sorted(directory.iterdir(), key=lambda at: (at.name == _IDENTITY, at)):
            move(each, self._home / each.name)


def undo_interrupted_swaps(home: Path) -> None:
    """Return a directory that no process uses to its state before an interrupted recovery, if any."""
    if not lock_holder(str(home)):
        for aside in sorted(home.glob(f"{BEFORE_RECOVERY_PREFIX}*")):
            FileSwap(home, aside.name.removeprefix(BEFORE_RECOVERY_PREFIX)).undo_if_interrupted()
