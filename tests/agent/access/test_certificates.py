"""The validity period of an agent's certificate chain."""

import time

import pytest

from coterie.agent.access.certificates import Certificates
from tests.agent.access.certificates import make_ca, make_cert


@pytest.mark.needs("openssl")
@pytest.mark.parametrize(("leaf_days", "days"), [(90, 2), (1, 1)])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_chain_expires_with_its_earliest_certificate(tmp_path, leaf_days, days, newline):
    issuer = make_ca(tmp_path)
    leaf = make_cert(issuer, "agent", days=leaf_days)
    chain = tmp_path / "chain.pem"
    text = "a comment\n".join(
        path.read_text("ascii") for path in (leaf.cert, leaf.key, issuer.cert)
    )
    chain.write_text(text, "ascii", newline=newline)
    remaining = Certificates(chain, None, None).expiry() - time.time()
    assert round(remaining / 86400) == days
