"""The hints in the messages for operators."""

from coterie.gossip import Address
from coterie.gossip.effects import OperatorWarning
from coterie.node.diagnosis.warning_messages import port_hint


def test_hint_for_a_wrong_secret_says_which_members_listen_on_the_suggested_port():
    warning = OperatorWarning("remote cannot decrypt", Address("10.0.0.2", 7847))
    assert "sets `application`, put 10.0.0.2:" in port_hint(warning, "shop", None)
