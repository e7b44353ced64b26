"""The reference of the modes' options matches the protocols."""

import msgspec
from tools.docs import mode_options

from comity.parsing.fields import parse_fields
from comity.protocols import load


def test_page_is_up_to_date() -> None:
    assert mode_options.PAGE.read_text() == mode_options.page(), "run python tools/docs/mode_options.py"


def test_each_default_can_be_typed_as_shown() -> None:
    for protocol in load().values():
        kind = protocol.options
        typed = {name: mode_options.as_typed(name, getattr(kind(), name)) for name in kind.__struct_fields__}
        assert msgspec.convert(parse_fields(typed, kind), kind, strict=False) == kind()
