"""The interface of search for code that handles whole indexes: the control plane, ACLs and the tools."""

from comity.store.search.activation import configure_command
from comity.store.search.create_syntax import parse_definition
from comity.store.search.deletion import index_emptied_by, is_document
from comity.store.search.text.snowball import REMEDY as STEMMER_REMEDY
from comity.store.search.unsupported import UNSUPPORTED_COMMANDS
from comity.store.state.index_definition import Definition

__all__ = [
    "STEMMER_REMEDY",
    "UNSUPPORTED_COMMANDS",
    "Definition",
    "configure_command",
    "index_emptied_by",
    "is_document",
    "parse_definition",
]
