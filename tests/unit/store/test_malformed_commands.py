"""Malformed scripts and internal commands get ordinary error replies."""

import pytest

from comity.store.command_table import INTERNAL, arity_fits
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import INTERNAL_ERROR, execute_guarded
from comity.store.machine.state_machine import StateMachine
from comity.store.old_formats import WITH_INTERNAL_ARITY_ERRORS
from comity.store.scripts.lua import ScriptError, flags_of


@pytest.mark.parametrize("text", [b"#!\nreturn 1", b"#!", b"#! \t\r\nreturn 1"])
def test_shebang_without_engine_is_rejected(text):
    with pytest.raises(ScriptError, match="Unexpected engine"):
        flags_of(text)


def test_internal_command_without_arguments_reports_its_arity_only_in_the_new_format():
    ctx = StateMachine(0, MemoryEngine()).context
    names = [name for name, entry in INTERNAL.items() if not arity_fits(entry, 1)]
    assert names
    for name in names:
        ctx.format = WITH_INTERNAL_ARITY_ERRORS
        assert execute_guarded(ctx, [name]).startswith(b"-ERR wrong number of arguments")
        ctx.format = WITH_INTERNAL_ARITY_ERRORS - 1
        assert execute_guarded(ctx, [name]) == INTERNAL_ERROR
