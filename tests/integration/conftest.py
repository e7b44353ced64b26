import os

import pytest


@pytest.fixture(scope="module", autouse=True)
def _no_bundle_of_public_cas():
    """redis-py would parse the whole bundle for each TLS connection. Test clusters have their own CA."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", os.devnull)
        yield
