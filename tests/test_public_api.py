"""The public API never shrinks, and the names of earlier releases keep working."""

import inspect
from unittest import mock

import pytest

from coterie._compat.old_names import RENAMED_MEMBERS, RENAMED_PARAMETERS
from coterie.crdt import HybridClock, PNCounter, Store
from coterie.gossip import Address, Peer, Persist
from coterie.node.configuration.config import RelativePath
from tests import public_api
from tests.gossip.virtual_network import SECRET, VirtualNetwork
from tools.supported_api import TOPICS, supported_names


@pytest.fixture(scope="module")
def api():
    return public_api.current_api()


@pytest.fixture(scope="module")
def listed():
    return public_api.listed_api(public_api.LIST.read_text("utf-8"))


def test_every_listed_name_and_parameter_still_works(api, listed):
    assert public_api.incompatibilities(listed, api) == []


def test_every_supported_name_exists(api):
    assert not supported_names().keys() - api.keys()


def test_every_export_is_supported():
    values = public_api.public_values()
    supported = {id(values[name]) for names in TOPICS.values() for name in names}
    assert not [name for name, value in values.items() if id(value) not in supported]


def test_new_attribute_is_not_promised(monkeypatch, api, listed):
    monkeypatch.setattr(Store, "new_attribute", 1, raising=False)
    extended = public_api.current_api()
    assert extended != api
    assert public_api.promised_api(extended, listed) == public_api.promised_api(api, listed)


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        ("(a, b=, *, c)", True),
        ("(a=, b=, d=, *, c=, e=)", True),
        (None, False),
        ("", False),
        ("(a, *, c)", False),
        ("(a, b, *, c)", False),
        ("(b=, a=, *, c)", False),
        ("(a, *, b=, c)", False),
        ("(a, b=, *, renamed)", False),
        ("(a, b=, *, c, required)", False),
        ("(a, b=, *, c) async", False),
    ],
)
def test_comparison_accepts_only_changes_that_keep_calls_working(new, is_compatible):
    old_api = {"coterie.f": "(a, b=, *, c)"}
    new_api = {} if new is None else {"coterie.f": new}
    assert (public_api.incompatibilities(old_api, new_api) == []) is is_compatible


def test_former_field_of_a_peer_can_be_patched():
    peer = VirtualNetwork().peer("n0")
    roster = peer.components.roster
    with mock.patch.object(peer, "roster", "patched"):
        assert peer.roster == "patched"
        assert peer.components.roster is roster
    assert peer.roster is roster


def test_every_alias_belongs_to_a_class_and_leads_to_a_member():
    net = VirtualNetwork()
    store = Store("replica", HybridClock())
    instances = {"Peer": net.peer("n0"), "Store": store, "HybridClock": store.clock}
    classes = {cls.__name__: cls for cls in public_api.public_classes().values()}
    classes["RelativePath"] = RelativePath
    for class_name, members in RENAMED_MEMBERS.items():
        for old_name, target in members.items():
            assert old_name in vars(classes[class_name]), f"{class_name} lacks `with_old_names`"
            owner = instances.get(class_name, classes[class_name])
            assert hasattr(owner, target.partition(".")[0]), f"{class_name}.{target} is missing"
            assert hasattr(owner, old_name)
    for path, renamed in RENAMED_PARAMETERS.items():
        class_name, _, method = path.partition(".")
        assert set(renamed) <= set(
            inspect.signature(getattr(classes[class_name], method)).parameters
        )


def test_driver_written_for_release_0_4_works():
    peer = Peer(
        name="web",
        address=Address("10.0.0.1", 7847),
        secret=SECRET,
        wall=lambda: 10**18,
        random=VirtualNetwork()._random,
        entropy=bytes,
        recovered={b"x": b"old"},
        former_secret=b"ignored",
        spare_names=True,
        machine="host",
        one_family=True,
        common_ports=None,
    )
    peer.start(0)
    peer.join([Address("10.0.0.2", 7847)], 0, gone=[], is_open=False)
    peer.keep(key=b"x", record=b"new")
    assert peer.receive(b"junk", Address("10.0.0.3", 1), 0, aside=False, defers=True) is False
    assert peer.recall(b"x") == b"old"
    assert peer.silent([Address("10.0.0.2", 7847)]) == [Address("10.0.0.2", 7847)]
    assert (peer.running(), peer.count_others(), peer.why(name="other")) == ([], (0, 0), [])
    assert peer.shards is peer.rebalancer
    records = [effect.records for effect in peer.effects() if isinstance(effect, Persist)]
    assert records[-1] == ((b"x", b"new"),)
    assert Persist((), tells=True) == Persist((), needs_confirmation=True)
    assert Persist((), True).tells


def test_alias_of_an_attribute_can_be_assigned():
    store = Store("replica", HybridClock())
    store.door = None
    assert store.lock is None


def test_alias_of_a_class_method_uses_the_subclass():
    assert PNCounter.taken_back == PNCounter.tombstone_for
