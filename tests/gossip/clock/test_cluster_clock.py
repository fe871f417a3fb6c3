"""Members with different wall clocks agree on cluster time, and detect clock steps."""

from coterie.gossip.clock.cluster_clock import (
    MAX_READING_RTT_NS,
    READING_INTERVAL_NS,
    SUSPEND_THRESHOLD_NS,
    TRUSTED_AFTER_NS,
    ClusterClock,
)
from coterie.gossip.timing import SECOND

START = 10**18


class Clocks:
    """The cluster clocks of several members, driven by a manual time source."""

    def __init__(self):
        self.now = 0
        self.members = {}
        self.ahead = {}
        self.paused = {}
        self.events = {}

    def member(self, name, ahead=0):
        uptime = 977 * SECOND * len(self.members)
        self.ahead[name], self.events[name], self.paused[name] = ahead * SECOND, 0, 0
        clock = self.members[name] = ClusterClock(
            lambda: START + self.now + self.ahead[name] - self.paused[name],
            lambda: uptime + self.now - self.paused[name],
            lambda: self.events[name] + 1,
        )
        return clock

    def advance(self, seconds):
        """Advance time, reading every clock regularly so that no member detects a suspend."""
        for _ in range(round(seconds // 10)):
            self.now += 10 * SECOND
            for clock in self.members.values():
                clock()
        self.now += round(seconds % 10 * SECOND)

    def exchange(self, late=0.0):
        """Exchange all due clock readings, delaying each response by `late` seconds."""
        for name, clock in self.members.items():
            for other, remote in self.members.items():
                question = clock.request_reading(other) if other != name else None
                if question is not None:
                    remote.on_reading(name, question)
                    answer = remote.respond(question.request_id)
                    self.now += round(late * SECOND)
                    clock.on_reading(other, answer)

    def offsets(self):
        """Return each member's offset from true time, in seconds."""
        return [round((clock() - START - self.now) / SECOND) for clock in self.members.values()]


def test_stepped_clock_is_followed_until_another_member_responds():
    clocks = Clocks()
    for name in "ab":
        clocks.member(name)
        clocks.advance(1)
    clocks.exchange()
    clocks.ahead["b"] = 7200 * SECOND
    assert clocks.offsets() == [0, 7200]
    assert clocks.members["b"].conservative_time() == clocks.members["a"]()
    clocks.exchange()
    assert clocks.offsets() == [0, 0]
    clocks.ahead["b"] = 0
    assert clocks.offsets() == [0, 0]


def test_members_follow_the_median_clock():
    clocks = Clocks()
    for name, ahead in [("a", 500), ("b", 0), ("c", -70), ("d", 0), ("e", 10**9)]:
        clocks.member(name, ahead)
    clocks.exchange()
    assert clocks.offsets() == [0] * 5


def test_two_members_follow_the_clock_that_was_stable_for_longer():
    for first, second in [(100, 0), (0, 100)]:
        clocks = Clocks()
        clocks.member("a", first)
        clocks.advance(5)
        clocks.member("b", second)
        clocks.exchange()
        assert clocks.offsets() == [first, first]


def test_trusted_clock_takes_precedence_over_untrusted_clocks():
    clocks = Clocks()
    clocks.member("a")
    clocks.advance(TRUSTED_AFTER_NS / SECOND)
    for name, ahead in zip("bcd", (7200, 3600, 3600), strict=True):
        clocks.member(name, ahead)
    clocks.exchange()
    assert clocks.offsets() == [0] * 4


def test_agreeing_majority_outvotes_a_trusted_clock():
    clocks = Clocks()
    clocks.member("a", 7200)
    clocks.advance(TRUSTED_AFTER_NS / SECOND)
    for name in "bcd":
        clocks.member(name)
    clocks.exchange()
    assert clocks.offsets() == [0] * 4


def test_last_member_returns_to_its_own_clock():
    clocks = Clocks()
    clocks.member("a")
    clocks.advance(5)
    alone = clocks.member("b", 100)
    clocks.exchange()
    assert clocks.offsets() == [0, 0]
    alone.forget("a")
    assert clocks.offsets() == [0, 100]


def test_followers_detect_a_step_of_the_followed_clock():
    clocks = Clocks()
    clocks.member("a", 100)
    clocks.advance(5)
    clocks.member("b")
    clocks.exchange()
    clocks.advance(20)
    clocks.ahead["a"] = 0
    assert clocks.offsets() == [0, 100]
    clocks.exchange()
    clocks.exchange()
    assert clocks.offsets() == [0, 0]


def test_time_is_certain_after_ten_minutes_or_when_a_trusted_clock_agrees():
    clocks = Clocks()
    alone = clocks.member("a")
    clocks.advance(TRUSTED_AFTER_NS / SECOND)
    assert alone.is_trusted
    clocks.ahead["a"] = 50 * SECOND
    assert (alone() - alone.conservative_time(), alone.is_trusted) == (50 * SECOND, False)
    clocks.advance(TRUSTED_AFTER_NS / SECOND - 1)
    assert alone() - alone.conservative_time() == 50 * SECOND
    clocks.advance(2)
    assert (alone() - alone.conservative_time(), alone.is_trusted) == (0, True)
    other = clocks.member("b", -20)
    assert not other.is_trusted
    clocks.exchange()
    assert (other.is_trusted, other() - other.conservative_time()) == (True, 0)


def test_suspend_makes_a_clock_untrusted():
    clocks = Clocks()
    alone = clocks.member("a")
    clocks.advance(TRUSTED_AFTER_NS / SECOND)
    clocks.now += SUSPEND_THRESHOLD_NS + SECOND
    alone()
    assert not alone.is_trusted
    assert alone.steps[-1].slept


def test_correction_is_the_clock_error_at_the_time_of_each_write():
    clocks = Clocks()
    alone = clocks.member("a", -100)
    alone()
    clocks.events["a"] = 3
    clocks.ahead["a"] = 0
    alone()
    clocks.events["a"] = 7
    clocks.ahead["a"] = 10 * SECOND
    alone()
    events = (1, 3, 4, 7, 8)
    assert [alone.net_step(alone.steps_since(event)) // SECOND for event in events] == [
        110,
        110,
        10,
        10,
        0,
    ]


def test_forward_step_of_a_trusted_clock_is_treated_as_a_suspend():
    clocks = Clocks()
    alone = clocks.member("a")
    clocks.advance(TRUSTED_AFTER_NS / SECOND)
    for ahead, correction in [(3600, 0), (0, 0), (-3600, -3600)]:
        clocks.ahead["a"] = ahead * SECOND
        alone()
        assert alone.net_step(alone.steps_since(0)) == correction * SECOND


def test_remote_reading_reveals_that_a_trusted_clock_was_wrong():
    clocks = Clocks()
    alone = clocks.member("a")
    clocks.advance(TRUSTED_AFTER_NS / SECOND)
    clocks.member("b", 7200)
    clocks.advance(5)
    clocks.ahead["a"] = 3600 * SECOND
    assert (alone() - START - clocks.now, alone.net_step(alone.steps_since(0))) == (
        3600 * SECOND,
        0,
    )
    clocks.exchange()
    assert alone.net_step(alone.steps_since(0)) == 7200 * SECOND


def test_delayed_or_replayed_response_is_ignored():
    clocks = Clocks()
    requester, other = clocks.member("a"), clocks.member("b", 100)
    question = requester.request_reading("b")
    answer = other.respond(question.request_id)
    clocks.now += MAX_READING_RTT_NS + 1
    requester.on_reading("b", answer)
    requester.on_reading("b", answer._replace(response_to=10**15))
    assert clocks.offsets() == [0, 100]
    assert requester.request_reading("b") is not None


def test_clock_is_sampled_again_after_ten_minutes():
    clocks = Clocks()
    requester = clocks.member("a")
    clocks.member("b")
    clocks.exchange(late=0.1)
    assert requester.request_reading("b") is None
    clocks.advance(READING_INTERVAL_NS / SECOND)
    assert requester.request_reading("b") is not None


def test_pause_of_both_local_clocks_needs_no_expiry_correction():
    clocks = Clocks()
    for name in "ab":
        clocks.member(name)
        clocks.advance(10)
    clocks.exchange()
    clocks.events["b"] = 7
    for _ in range(30):
        clocks.paused["b"] += 10 * SECOND
        clocks.advance(10)
    clocks.advance(READING_INTERVAL_NS / SECOND)
    assert clocks.offsets() == [0, -300]
    clocks.exchange()
    assert clocks.offsets() == [0, 0]
    assert clocks.members["b"].net_step(clocks.members["b"].steps_since(7)) == 0


def test_agreeing_clocks_confirm_the_time_only_as_a_majority():
    clock = ClusterClock(lambda: 10**18, lambda: 0, lambda: 1, expected=lambda: 21)
    for number in range(10):
        assert not clock.confirmed_time()
        request = clock.request_reading(f"n{number}")
        clock.on_reading(f"n{number}", clock.respond(request.request_id))
    assert clock.confirmed_time() == 10**18
    assert clock.request_reading("n10") is None


def test_correction_after_a_suspend_waits_until_a_majority_confirms_the_time():
    """An entry that is corrected under a wrong time would later be moved into the past."""
    uptime = 0
    error = 0
    clock = ClusterClock(
        lambda: START + uptime + error, lambda: uptime, lambda: 1, expected=lambda: 3
    )
    uptime = SUSPEND_THRESHOLD_NS + SECOND
    error = 3600 * SECOND
    clock()
    assert clock.correction(clock.steps) is None

    request = clock.request_reading("b")
    clock.on_reading("b", clock.respond(request.request_id))
    assert clock.correction(clock.steps) == error
