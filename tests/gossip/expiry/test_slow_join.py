"""A member whose join is so slow that a deadline passes before the data arrives."""

from coterie.crdt import CausalContext
from coterie.gossip.expiry.deadlines import data_prefix
from coterie.gossip.wire.messages import Delta, DeltaEnd, Join
from tests.gossip.expiry.clusters import cluster, count


def encode_deltas(store, keys):
    return [Delta(0, DeltaEnd.DONE, message) for _, message in store.encode_messages(keys, 1000)]


def test_slow_joiner_hides_expired_data_that_arrives_before_its_cutoff():
    net, (source,) = cluster(1)
    count(net, source, seconds=10)
    # The deadline alone expires the earlier writes. Only a cutoff covers this later one.
    source.counter("quota").increment()
    keys = source.store.missing_updates(CausalContext()).keys
    data = {key: keys[key] for key in keys if key.startswith(data_prefix("quota"))}
    rest = {key: keys[key] for key in keys if key not in data}
    deadline_deltas = encode_deltas(source.store, rest)
    data_deltas = encode_deltas(source.store, data)
    sent = source.store.context.copy()

    # The relay stands for a slow link. It delivers the state from before the deadline a minute
    # later, when a report period that began at the deadline would have ended.
    net.run(60)
    relay = net.puppet("relay")
    relay.acks_probes = True
    relay.admits = False
    joiner = net.peer("joiner", join=[relay.address])
    relay.sends(joiner, Join(relay.claim, 1))
    relay.sends(joiner, *deadline_deltas)
    net.run(5)
    relay.sends(joiner, *data_deltas)
    net.run(1)

    assert not joiner.has_caught_up
    assert data
    assert joiner.store.context.covers(sent)
    assert joiner.counter("quota").value == 0
