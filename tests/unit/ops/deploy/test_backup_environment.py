"""The file of --backup-env reaches a host without a line that systemd would write to its journal."""

import pytest

from comity.ops.deploy import backup_environment
from comity.ops.errors import CommandError

VALID = b"""# it's a comment\n; export A=1\n\n A = b c \r\nB='x\nexport C=1'
D="\\"\n-"\nE=a\\\n-b=c\nF=it's\nG="x"""


@pytest.mark.parametrize(
    ("given", "installed", "ignored"),
    [
        (VALID, VALID.decode(), []),
        (b"export A=s3cret\n  export\tB='$ x'\r\n", "A=s3cret\n  B='$ x'\r\n", []),
        (b"\xef\xbb\xbfA=s3cret\n# caf\xe9", "A=s3cret\n# caf?", []),
        (b"A=1\nexport A=s3cret", "A=1\n# export A=s3cret", [2]),
        (b"export A=$(cat s3cret)\nexport B=1 C=2", "# export A=$(cat s3cret)\n# export B=1 C=2", [1, 2]),
        (
            b"set A='s3cret\nB=1'\n1A=2\ns3cret\\\nC=3",
            "# set A='s3cret\n# B=1'\n# 1A=2\n# s3cret\nC=3",
            [1, 3, 4],
        ),
    ],
)
def test_only_valid_assignments_are_installed(tmp_path, given, installed, ignored):
    (file := tmp_path / "env").write_bytes(given)
    said = []
    assert backup_environment.read(file, said.append) == installed
    assert [int(each.split()[2]) for each in said] == ignored
    assert "s3cret" not in str(said).replace(str(file), "")
    assert backup_environment.without_ignored(installed, "", pytest.fail) == installed


def test_export_that_a_host_has_ignored_stays_without_effect():
    assert backup_environment.without_ignored("export A=1\n", "") == "# export A=1\n"


@pytest.mark.parametrize("given", [b"A=s3cret\xff", "A=s3cret".encode("utf-16"), b'A="x\nKEY=s3cret\n'])
def test_unusable_file_is_refused_by_line_number(tmp_path, given):
    (file := tmp_path / "env").write_bytes(given)
    with pytest.raises(CommandError, match="line 1 of") as caught:
        backup_environment.read(file, print)
    assert "s3cret" not in str(caught.value).replace(str(file), "")


def test_comment_after_a_value_gets_a_warning_and_stays(tmp_path):
    text = "A=s3cret # key\nB='s3cret'\t#key\nC= # none\nD=a#b\nE='a # b'\nF=#a\n # G=a # b\n"
    (file := tmp_path / "env").write_text(text)
    said = []
    assert backup_environment.read(file, said.append) == text
    assert [int(each.split()[2]) for each in said if "part of the value" in each] == [1, 2, 3]
    assert "s3cret" not in str(said)
