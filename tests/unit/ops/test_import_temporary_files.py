"""What an import puts aside in temporary files is encrypted."""

from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile

from comity.ops.transfer import payloads, spool
from comity.ops.transfer.ledger import Copied, CopyLedger
from comity.ops.transfer.report import ImportReport


def test_spooled_value_comes_back_whole_and_is_not_readable_on_disk(monkeypatch):
    pieces = [b"secret %d" % number for number in range(50)]
    with TemporaryFile() as file:
        monkeypatch.setattr(spool, "TemporaryFile", lambda **_: file)
        monkeypatch.setattr(payloads, "SPOOL_MEMORY_BYTES", 100)
        spooled = payloads.spool(pieces)
        file.seek(0)
        stored = file.read()
        assert (len(stored) > 300, b"secret" in stored) == (True, False)
        assert b"".join(spooled) == b"".join(pieces)


def test_rejections_come_back_in_order_and_are_not_readable_on_disk():
    rejections = [(0, b"", "empty"), *((1, b"secret %d" % number, "secret reason") for number in range(8))]
    with closing(ImportReport()) as report:
        for rejection in reversed(rejections):
            report.reject(*rejection)
        report.withdraw_rejection(1, b"secret 7")
        report.withdraw_rejections(lambda _, key: key == b"secret 6")
        assert list(report.rejections()) == rejections[:-2]
        assert "secret" not in repr(report._table.execute("SELECT * FROM rejected").fetchall())


def test_ledger_is_private_has_no_name_on_disk_and_shows_no_key():
    def open_files():
        return {path.resolve(): path for path in Path("/proc/self/fd").iterdir() if path.is_file()}

    keys, before = [b"secret %0500d" % number for number in range(5000)], open_files()
    with closing(CopyLedger()) as ledger:
        for number, key in enumerate(keys):
            ledger.record(0, key, Copied(b"", 0, number))
        ledger.remove(0, keys[1])
        assert sorted(ledger.missed_by(3)) == [(0, keys[0]), (0, keys[2])]
        assert ledger.look_up(0, keys[1:3]) == {keys[2]: Copied(b"", 0, 2)}
        (file,) = (path for name, path in open_files().items() if name not in before)
        status, stored = file.stat(), file.read_bytes()
        assert (status.st_mode & 0o777, status.st_nlink) == (0o600, 0)
        assert (len(stored) > 100_000, b"secret" in stored) == (True, False)
