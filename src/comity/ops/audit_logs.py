"""Reads audit logs and checks them for tampering."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from comity.ops.errors import CommandError
from comity.security.chain import ChainedLine, check
from comity.security.ciphers import Cipher
from comity.server.audit import SUFFIX, files_in, lines_in
from comity.server.encryption import DataKeys, is_encrypted
from comity.server.errors import StartError


def _cipher(directory: Path, key_source: str) -> Cipher | None:
    """Return the cipher that decrypts a log, or None if no key was given."""
    if not key_source:
        return None
    keys_dir = next((each for each in (directory, directory.parent) if is_encrypted(str(each))), None)
    if keys_dir is None:
        raise CommandError(
            f"no keys.json in {directory} or its parent; copy it from the node's data directory", 2
        )
    try:
        return DataKeys(str(keys_dir), key_source, created=False).cipher()
    except StartError as error:
        raise CommandError(str(error), 2) from None


def read_log(directory: Path, key_source: str = "") -> Iterator[ChainedLine]:
    """Yield the records of the audit log in a directory. Raise `CommandError` if it cannot be read."""
    try:
        names = files_in(str(directory))
        if not names:
            inner = f"; try {directory / 'audit'}" if (directory / "audit").is_dir() else ""
            raise CommandError(f"there is no audit log in {directory}{inner}", 2)
        cipher = _cipher(directory, key_source)
        for name in names:
            yield from lines_in(os.path.join(directory, name), cipher)
    except (OSError, ValueError) as error:
        raise CommandError(
            f"{directory} cannot be read: {getattr(error, 'strerror', None) or error}", 2
        ) from None


def _files_missing_their_start(directory: Path, key_source: str) -> Iterator[str]:
    """Yield the files whose first record's number differs from the number in the file's name. Rotation
    deletes only whole files, so these were altered.
    """
    cipher = _cipher(directory, key_source)
    for name in files_in(str(directory)):
        first = next(lines_in(os.path.join(directory, name), cipher), None)
        if first is not None and first.number != int(name.removesuffix(SUFFIX)):
            yield name


class AuditChecker:
    """Checks the hash chain of each audit log, and the hashes that the logs record of each other."""

    def __init__(self, logs: Sequence[Path], key_source: str) -> None:
        self._logs = logs
        self._key_source = key_source
        self.digests: dict[Path, dict[int, str]] = {}
        """For each log that `problems` has read, the hash of every record by record number."""

    def problems(self) -> Iterator[str]:
        """Yield a message for each modified or deleted record. Raise `CommandError` for an unreadable log."""
        log_of_node: dict[int, Path] = {}
        heads: list[tuple[Path, int, int, str]] = []
        for log in self._logs:
            lines = list(read_log(log, self._key_source))
            for name in _files_missing_their_start(log, self._key_source):
                yield f"{log}: the first lines of {name} are missing"
            self.digests[log] = {line.number: line.digest for line in lines}
            for problem in check(lines):
                yield f"{log}: line {problem.number}: {problem.reason}"
            for line in lines:
                if line.kind == "start":
                    log_of_node[int(line.what.removeprefix("node "))] = log
                if line.kind == "head":
                    position, _, digest = line.what.partition(" ")
                    heads.append((log, int(line.address.removeprefix("node ")), int(position), digest))
        # Rotation may have deleted a log's start record. A hash that a peer has recorded also identifies it.
        for _, node, number, digest in heads:
            for log, found in self.digests.items():
                if found.get(number) == digest:
                    log_of_node.setdefault(node, log)
        for log, node, number, digest in heads:
            found = self.digests[log_of_node[node]] if node in log_of_node else {}
            if found and number >= min(found) and found.get(number) != digest:
                altered = log_of_node[node]
                yield f"{altered}: line {number} does not match node {node}'s hash recorded in {log}"
