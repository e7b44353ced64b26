"""`comity cli` rejects a command line that would not do what it seems to. No test connects."""

import pytest
from tests.support.cli_output import run_in_process


@pytest.fixture(autouse=True)
def no_connection(monkeypatch):
    monkeypatch.setattr("comity.cli.shell.open_shell", lambda url: pytest.fail("it connected"))


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "options",
    ["-h one", "--raw -h one -p 1", "-p 1", "-n 2", "-a secret", "-asecret", "--pass=secret", "-3", "--scan"],
)
@pytest.mark.parametrize("command", ["", "SET k v"])
def test_option_of_redis_cli_is_rejected_with_the_right_form(options, command):
    done = run_in_process("cli", *options.split(), *command.split())
    assert (done.returncode, done.stdout) == (2, "")
    assert "--url redis://" in done.stderr
    assert "secret" not in done.stderr


@pytest.mark.parametrize("option", ["-h", "--help"])
def test_help_is_printed(option):
    done = run_in_process("cli", option)
    assert (done.returncode, done.stdout[:17]) == (0, "Usage: comity cli")


@pytest.mark.parametrize("option", ["--url other:1", "--url other", "--url=redis://other:1"])
def test_url_after_the_command_is_not_sent_to_the_default_cluster(option):
    done = run_in_process("cli", "DEL", "k", *option.split())
    assert (done.returncode, "--url must come before" in done.stderr) == (2, True)
