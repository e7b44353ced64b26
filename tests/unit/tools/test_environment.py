"""The virtual environment that `make` creates."""

import sys

import pytest
from tools import environment


@pytest.mark.parametrize("is_other_python", [False, True])
def test_environment_is_cleared_only_if_another_python_made_it(is_other_python, tmp_path, monkeypatch):
    (tmp_path / "pyvenv.cfg").write_text("version = {}.{}.0\n".format(*sys.version_info))
    (tmp_path / "lib/python3/site-packages/pip").mkdir(parents=True)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to(tmp_path / "other" if is_other_python else sys.executable)
    cleared = []
    monkeypatch.setattr(environment.venv, "create", lambda _, clear, **__: cleared.append(clear))
    environment.main(tmp_path)
    assert cleared == [is_other_python]
