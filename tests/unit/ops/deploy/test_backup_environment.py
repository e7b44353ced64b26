"""The file of --backup-env reaches a host without a line that systemd would write to its journal."""

import pytest

from comity.ops.deploy import backup_environment
from comity.ops.errors import CommandError

VALID = b"""# it's a comment\n; export A=1\n\n A = b c \r\nB='x\nexport C=1'
D="\\"\n-"\nE=a\\\n-b=c\nF=it's\nG="x"""


@pytest.mark.parametrize(
    ("given", "installed"),
    [
        (VALID, VALID.decode().replace("\r", "")),
        (b"export A=s3cret\n  export\tB='$ x'\r\n", "A=s3cret\n  B='$ x'\n"),
        (b"\xef\xbb\xbf# key\rA=s3cret\rB=1\r", "# key\nA=s3cret\nB=1\n"),
        ("A=s3cret\r\n".encode("utf-16"), "A=s3cret\n"),
    ],
)
def test_valid_assignments_are_installed(tmp_path, given, installed):
    (file := tmp_path / "env").write_bytes(given)
    assert backup_environment.read(file) == installed
    assert backup_environment.without_ignored(installed, "", pytest.fail) == installed


@pytest.mark.parametrize(
    ("text", "on_host", "ignored"),
    [
        ("A=1\rexport A=s3cret", "A=1\n# export A=s3cret", [2]),
        ("export A=$(cat s3cret)\nexport B=1 C=2", "# export A=$(cat s3cret)\n# export B=1 C=2", [1, 2]),
        (
            "set A='s3cret\nB=1'\n1A=2\ns3cret\\\nC=3",
            "# set A='s3cret\n# B=1'\n# 1A=2\n# s3cret\nC=3",
            [1, 3, 4],
        ),
    ],
)
def test_ignored_line_is_refused_in_a_new_file_and_disabled_in_that_of_a_host(
    tmp_path, text, on_host, ignored
):
    (file := tmp_path / "env").write_text(text)
    with pytest.raises(CommandError, match=f"line {ignored[0]} of .* is ignored"):
        backup_environment.read(file)
    said = []
    assert backup_environment.without_ignored(text, "env", said.append) == on_host
    assert [int(each.split()[2]) for each in said] == ignored
    assert "s3cret" not in str(said)


def test_export_that_a_host_has_ignored_stays_without_effect():
    assert backup_environment.without_ignored("export A=1\n", "") == "# export A=1\n"


@pytest.mark.parametrize(
    "given", [b"A=s3cret\xff", "A=s3cret".encode("utf-32"), b"A=s3cret # key", b'A="x\nKEY=s3cret\n']
)
def test_unusable_file_is_refused_by_line_number(tmp_path, given):
    (file := tmp_path / "env").write_bytes(given)
    with pytest.raises(CommandError, match="line 1 ") as caught:
        backup_environment.read(file)
    assert "s3cret" not in str(caught.value).replace(str(file), "")


def test_comment_after_a_value_of_a_host_gets_a_warning_and_stays():
    text = "A=s3cret # key\nB='s3cret'\t#key\nC= # none\nD=a#b\nE='a # b'\nF=#a\n # G=a # b\n"
    said = []
    assert backup_environment.without_ignored(text, "env", said.append) == text
    assert [int(each.split()[2]) for each in said if "part of the value" in each] == [1, 2, 3]
    assert "s3cret" not in str(said)
