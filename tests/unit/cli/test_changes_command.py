"""The output and the cursor file of `comity changes`."""

import json
import os

import pytest
from tests.support.cli_output import run_cli

from comity.changes import BadCursorError, Change, Page
from comity.cli import changes


@pytest.fixture
def pages_by_cursor(monkeypatch):
    found = {}

    def scripted(client, keyspace, cursor, **options):
        if cursor not in found:
            raise BadCursorError("the cursor is too old")
        return iter(found[cursor])

    monkeypatch.setattr(changes, "execute_or_exit", lambda *_: None)
    monkeypatch.setattr(changes.Client, "changes", scripted)
    return found


def test_text_is_printed_as_it_is_and_other_data_as_base64(capsys, pages_by_cursor):
    events = [
        Change("set", "é\\\n".encode(), "string", value=b"\xff\x00"),
        Change("set", b"\xff", "string", value=b""),
        Change("flush", None, range=(b"\xff", None)),
    ]
    pages_by_cursor[None] = [Page(events, "a"), Page([], "a", is_idle=True), Page(events, "b")]
    code, out, _ = run_cli(capsys, "changes", "--no-follow")
    usual = {"op": "set", "type": "string", "expires_ms": 0, "time_ms": 0, "id": ""}
    assert code == 0
    assert list(map(json.loads, out.splitlines())) == [
        usual | {"key": "é\\\n", "value_base64": "/wA="},
        usual | {"key_base64": "/w==", "value": ""},
        usual | {"op": "flush", "type": "none", "range_base64": ["/w==", None]},
    ]


def test_cursor_file_is_continued_and_kept_when_rejected(capsys, pages_by_cursor, tmp_path):
    file = tmp_path / "cursor"
    pages_by_cursor |= {None: [Page([], "a", is_idle=True)], "a": [Page([], "b", is_idle=True)]}
    for expected in ("a\n", "b\n"):
        assert run_cli(capsys, "changes", "--cursor-file", str(file))[0] == 0
        assert file.read_text() == expected
    code, _, err = run_cli(capsys, "changes", "--cursor-file", str(file))
    assert (code, file.read_text()) == (1, "b\n")
    assert f"too old; remove {file} and start again with --start contents" in err


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_cursor_file_may_have_a_byte_order_mark(capsys, pages_by_cursor, tmp_path, encoding):
    (file := tmp_path / "cursor").write_text("a\r\n", encoding)
    pages_by_cursor["a"] = [Page([], "b", is_idle=True)]
    assert (run_cli(capsys, "changes", "--cursor-file", str(file))[0], file.read_text()) == (0, "b\n")


def test_idle_feed_ends_once_the_reader_of_the_pipe_has_gone(pages_by_cursor, tmp_path, monkeypatch):
    reading, writing = os.pipe()

    def idle_pages():
        yield Page([], "a", is_idle=True)
        os.close(reading)
        yield Page([], "b", is_idle=True)
        yield Page([], "c", is_idle=True)

    pages_by_cursor[None] = idle_pages()
    with open(writing, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr(changes.sys, "stdout", pipe)
        changes.changes(cursor_file=tmp_path / "cursor")
    assert (tmp_path / "cursor").read_text() == "b\n"


def test_cursor_is_not_saved_if_the_lines_cannot_be_written(capsys, pages_by_cursor, tmp_path, monkeypatch):
    def full():
        raise OSError(28, "No space left on device")

    pages_by_cursor[None] = [Page([Change("del", b"key")], "a")]
    with monkeypatch.context() as patch:
        patch.setattr(changes.sys.stdout, "flush", full)
        with pytest.raises(changes.typer.Exit):
            changes.changes(cursor_file=tmp_path / "cursor")
    assert "No space left" in capsys.readouterr().err
    assert not (tmp_path / "cursor").exists()
