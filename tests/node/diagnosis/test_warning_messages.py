"""The hints in the messages for operators."""

import pytest

from coterie import Config, Node
from coterie.gossip import Address
from coterie.gossip.effects import OperatorWarning
from coterie.node.diagnosis.warning_messages import port_hint
from tests.waiting import eventually


def test_hint_for_a_wrong_secret_says_which_members_listen_on_the_suggested_port():
    warning = OperatorWarning("remote cannot decrypt", Address("10.0.0.2", 7847))
    assert "sets `application`, put 10.0.0.2:" in port_hint(warning, "shop", None)


@pytest.mark.parametrize("has_secret", [False, True])
async def test_only_a_member_without_a_secret_is_told_about_the_generated_one(has_secret, caplog):
    def warnings():
        return [line for line in caplog.messages if "cannot decrypt messages from this" in line]

    async with Node(Config(name="a", bind="127.0.0.1:0", secret=b"a" * 32)) as other:
        secret = b"b" * 32 if has_secret else None
        join = [str(other.address)]
        config = Config(name="b", bind="127.0.0.1:0", join=join, secret=secret, ready_timeout=0)
        async with Node(config):
            await eventually(warnings)
    assert ("share the generated secret" in warnings()[0]) != has_secret
