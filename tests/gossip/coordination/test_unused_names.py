"""Names of leaderships and topics of presence that nobody uses any more are forgotten."""

from coterie.gossip.cluster_clock import EVEN_FOR
from coterie.gossip.coordination.elections import REMEMBERED
from tests.gossip.conversation import SECOND, Conversation

NAMES = 40


def test_names_that_nobody_uses_cost_no_work_and_after_30_days_no_memory():
    talk = Conversation()
    peers = talk.cluster(2)
    talk.run(30)
    before = sum(talk.woken.values())
    talk.run(60)
    idle = sum(talk.woken.values()) - before
    for number in range(NAMES):
        for peer in peers:
            peer.presences.add(f"topic {number}", "entry")
        candidacy = peers[0].elections.stand(f"task {number}", talk.now, notify=lambda: None)
        talk.until(lambda candidacy=candidacy: candidacy.leads, 10)
        peers[0].elections.resign(candidacy)
        for peer in peers:
            peer.presences.remove(f"topic {number}", "entry")
    talk.run(30)
    for peer in peers:
        presences, store = peer.presences, peer.store
        tables = presences._topics, presences._followers, presences._held, store.log, store.removals
        assert not any(tables)
        assert len(peer.store.entries) == NAMES  # the last terms
    before = sum(talk.woken.values())
    talk.run(60)
    assert sum(talk.woken.values()) - before < idle + NAMES // 4
    talk.run(EVEN_FOR / SECOND)
    talk.ahead.update({peer.name: round(REMEMBERED * SECOND) for peer in peers})
    talk.run(EVEN_FOR / SECOND + 120)
    assert [len(peer.store.entries) for peer in peers] == [0, 0]
