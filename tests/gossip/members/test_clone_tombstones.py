"""A clone that takes a new key discards its own tombstones, and keeps those of other clones."""

from coterie.gossip.members.tombstones import Tombstones
from tests.gossip.member_table import ME, Table
from tests.gossip.virtual_network import claim, extensions_of, identity


def test_clone_with_a_new_key_lists_an_original_with_a_lower_epoch():
    clone = Table()
    clone.rename("clone", 0, identity("clone"))
    original = claim(ME.name, epoch=ME.epoch - 1)
    clone.receive(original)
    assert clone.get(ME.name) == original


def test_discarding_a_process_keeps_the_tombstone_of_another_clone():
    own = claim("web")
    other = claim("web-2", holder="web", extensions=extensions_of("another process"))
    tombstones = Tombstones()
    tombstones.add(own)
    tombstones.add(other)
    tombstones.discard_process(own)
    assert tombstones.last_claim(own) is None
    assert tombstones.last_claim(other) == other
