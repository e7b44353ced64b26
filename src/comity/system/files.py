"""The rules for creating, replacing and moving files so that they survive a power cut.

A file's contents are synced before it gets its name, and its directory is synced before anything relies on
that name. A file from another process, which may not have finished these steps, goes through `make_durable`.

A replaced file keeps its owner, because operators run commands as root on the files of a service account. The
service would fail at its next start if they then belonged to root.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from comity.system.calls import file_calls

DRAFT_SUFFIX = ".new"
PRIVATE_MODE = 0o600
ROOT = 0
_CANNOT_SYNC = frozenset({errno.EINVAL, errno.EROFS, errno.ENOTSUP, errno.EBADF})
"""The errors of a file system that is read-only or has no fsync."""


@contextmanager
def replacing(
    path: str | Path, mode: int = PRIVATE_MODE, *, for_directory_owner: bool = True, draft_name: str = ""
) -> Iterator[BinaryIO]:
    """Yield a file that atomically and durably replaces `path` if the block succeeds. Raises `OSError`.

    An existing file keeps its owner, group and mode. A new one gets `mode`, and if root creates it
    `for_directory_owner`, the owner of its directory. `draft_name` is the file's name until it is complete.
    """
    path = Path(path)
    draft = path.with_name(draft_name or path.name + DRAFT_SUFFIX)
    try:
        old = path.stat()
    except FileNotFoundError:
        old = None
    draft.unlink(missing_ok=True)  # A leftover could have another owner or mode, or be a link.
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_MODE if old else mode)
    try:
        with open(descriptor, "wb") as file:
            if old is not None:
                _copy_owner_and_mode(descriptor, old)
            elif for_directory_owner and os.geteuid() == ROOT and (home := path.parent.stat()).st_uid != ROOT:
                os.fchown(descriptor, home.st_uid, home.st_gid)
            yield file
            file.flush()
            file_calls.fsync(descriptor)
        move(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def replace_file(path: str | Path, data: bytes, mode: int = PRIVATE_MODE) -> None:
    """Create or replace a file with these contents, as `replacing` does. Raises `OSError`."""
    with replacing(path, mode) as file:
        file.write(data)


def move(source: Path, destination: Path) -> None:
    """Durably rename a file or directory whose contents are durable. Raises `OSError`."""
    os.replace(source, destination)
    for directory in dict.fromkeys((destination.parent, source.parent)):
        sync_directory(directory)


def make_directory(path: str | Path, mode: int = 0o777) -> None:
    """Durably create a directory and its parents, as far as they are missing. Raises `OSError`."""
    os.makedirs(path, mode, exist_ok=True)
    make_durable(path)


def make_durable(path: str | Path) -> None:
    """Sync a file or directory, and the directories on its file system that lead to it. Raises `OSError`.

    What cannot be synced is skipped, such as a pipe or a directory that this user may not read.
    """
    if not (os.path.isfile(path) or os.path.isdir(path)):
        return
    names: dict[Path, None] = {}
    for name in Path(path).resolve(), Path(path).absolute():  # A symbolic link must survive too.
        for each in name, *name.parents:
            names[each] = None
            if os.path.ismount(each):
                break
    for each in names:
        with suppress(PermissionError, FileNotFoundError):
            descriptor = os.open(each, os.O_RDONLY)
            try:
                sync_if_possible(descriptor)
            finally:
                os.close(descriptor)


def sync_if_possible(descriptor: int) -> None:
    """Sync an open file, unless it is of a kind that has no fsync. Raises `OSError`."""
    if stat.S_IFMT(os.fstat(descriptor).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
        try:
            file_calls.fsync(descriptor)
        except OSError as error:
            if error.errno not in _CANNOT_SYNC:
                raise


def _copy_owner_and_mode(descriptor: int, old: os.stat_result) -> None:
    """Raise `PermissionError` rather than take a file from an owner who would lose access to it."""
    new, mode = os.fstat(descriptor), old.st_mode & 0o777
    if old.st_uid not in (new.st_uid, ROOT):
        os.fchown(descriptor, old.st_uid, -1)
    if new.st_gid != old.st_gid:
        try:
            os.fchown(descriptor, -1, old.st_gid)
        except PermissionError:  # The owner is not in that group. Another must not inherit its access.
            mode &= ~stat.S_IRWXG
    if new.st_mode & 0o777 != mode:
        os.fchmod(descriptor, mode)


def hand_over(tree: Path, home: Path) -> None:
    """If this process is root, give root's files in and including `tree` to the owner of the directory
    `home`. Links are not followed. Raises `OSError`.
    """
    if os.geteuid() != ROOT or (owner := home.stat()).st_uid == ROOT:
        return
    for _, directories, files, descriptor in os.fwalk(tree):
        directories[:] = [name for name in directories if name != "lost+found"]
        for name in (os.curdir, *files):
            if os.stat(name, dir_fd=descriptor, follow_symlinks=False).st_uid == ROOT:
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=descriptor, follow_symlinks=False)


def let_owner_read(file: Path, home: Path) -> bool:
    """If this process is root, give root's `file` to the owner of the directory `home`, unless that owner can
    read it already. Return False if that owner still cannot read it.
    """
    import pwd
    import subprocess

    if os.geteuid() != ROOT or (owner := home.stat()).st_uid == ROOT:
        return True
    groups: list[int] = []
    with suppress(KeyError):
        account = pwd.getpwuid(owner.st_uid)
        groups = os.getgrouplist(account.pw_name, account.pw_gid)

    def can_read() -> bool:
        command = ["/bin/sh", "-c", 'test -r "$0"', str(file.absolute())]
        return not subprocess.call(command, user=owner.st_uid, group=owner.st_gid, extra_groups=groups)  # noqa: S603

    with suppress(OSError):
        if not can_read() and stat.S_ISREG((found := file.lstat()).st_mode) and found.st_uid == ROOT:
            os.chown(file, owner.st_uid, -1, follow_symlinks=False)
            make_durable(file)
        return can_read()
    return False


def sync_directory(path: str | Path) -> None:
    """Fsync a directory, to make its entries durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        file_calls.fsync(descriptor)
    finally:
        os.close(descriptor)


def state_directory() -> Path:
    """Return the directory in which this user's commands keep files between runs. It may not exist yet."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "comity").expanduser()
