"""A fixture with a certificate authority, for the tests of TLS."""

import pytest

from tests.agent.access.certificates import make_ca


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    """Create a certificate authority in a temporary directory."""
    return make_ca(tmp_path_factory.mktemp("certificates"))
