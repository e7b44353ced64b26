"""An interrupted recovery leaves all new files in place, or can be undone."""

import itertools
from contextlib import suppress

from comity.ops.restore.file_swap import FileSwap, undo_interrupted_swaps

NAMES = "audit", "identity.json", "wal"


def test_crash_after_any_move_never_mixes_old_and_new_files(tmp_path, monkeypatch):
    def crash_after(moves):
        left = iter(range(moves))

        def move(source, destination):
            source.rename(destination)
            next(left)

        monkeypatch.setattr("comity.ops.restore.file_swap.move", move)
        return suppress(StopIteration)

    monkeypatch.setattr("os.fsync", lambda _: None)
    for moves, undone in itertools.product(range(9), (0, 2, 4)):
        home, sibling, new = (tmp_path / f"{moves}-{undone}" / name for name in ("node-1", "node-2", "new"))
        for directory, name in itertools.product((home, sibling, new), NAMES):
            directory.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(directory.name)
        with crash_after(moves):
            swap = FileSwap(home, "stamp")
            swap.stage(new)
            swap.run([home, sibling])
        for limit in undone, 100:
            if (home / "identity.json").exists():
                assert len({(home / name).read_text() for name in NAMES}) == 1
            with crash_after(limit):
                undo_interrupted_swaps(home)
        assert {(home / name).read_text() for name in NAMES} == {"new" if moves == 8 else "node-1"}
        assert sibling.exists() == (moves < 8)
