"""Redis and Valkey accept the commands that update a large value."""

import shutil

import pytest
from tests.support.edited_values import EDITS, KEY, Following, follow_generated_edits
from tests.support.import_sources import raw_client, source_server
from tests.support.reference_server import server_program


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [server_program(), shutil.which("valkey-server")], ids=["redis", "valkey"]
)
def test_generated_edits_arrive_without_another_copy(program):
    if program is None:
        pytest.skip("redis-server 7 or valkey-server is not installed")
    with source_server(program) as port:
        client = raw_client(port=port)
        field_ttls = client.execute_command("COMMAND", "INFO", "HPEXPIREAT") != [None]
        for kind in [kind for kind in EDITS if field_ttls or "TTL" not in kind]:
            client.delete(KEY)
            follow_generated_edits(following := Following(client), kind, seed=6, field_ttls=field_ttls)
            assert following.copies == 0, kind
