"""The parser of FT.ALTER."""

from collections.abc import Sequence

from comity.store.errors import CommandError
from comity.store.search.create_syntax import parse_definition
from comity.store.search.options import Options, unsupported
from comity.store.state.index_definition import Definition


def parse_alteration(definition: Definition, args: Sequence[bytes]) -> Definition:
    """Return an index as if its FT.CREATE had ended with the fields of FT.ALTER, or raise `CommandError`."""
    options = Options(args, 2)
    if option := options.accept(b"SKIPINITIALSCAN"):
        raise unsupported(option, b"an index always includes the existing keys")
    if not options.accept(b"SCHEMA"):
        raise CommandError(b"ALTER must be followed by SCHEMA")
    if not options.accept(b"ADD"):
        raise CommandError(b"Unknown action passed to ALTER SCHEMA")
    create = b"FT.CREATE", definition.name
    added = parse_definition(0, (*create, b"ON", definition.on.encode(), b"SCHEMA", *args[4:])).fields
    whole = parse_definition(definition.number, (*create, *definition.arguments, *args[4:]))
    new = whole.fields[len(definition.fields) :]
    if [each.identifier for each in new] != [each.identifier for each in added]:
        raise unsupported(b"a field with the name of an option", b"create the index again")
    return whole
