"""Members whose clocks differ go by one time, and notice when a clock is set."""

from coterie.gossip.cluster_clock import ASK_EVERY, DELAY_MAX, EVEN_FOR, SLEPT, CommonClock
from coterie.gossip.timing import SECOND

START = 10**18


class Time:
    """A time that a test moves, and members with their clocks."""

    def __init__(self):
        self.now = 0
        self.clocks = {}
        self.ahead = {}
        self.paused = {}
        self.events = {}

    def member(self, name, ahead=0):
        uptime = 977 * SECOND * len(self.clocks)
        self.ahead[name], self.events[name], self.paused[name] = ahead * SECOND, 0, 0
        clock = self.clocks[name] = CommonClock(
            lambda: START + self.now + self.ahead[name] - self.paused[name],
            lambda: uptime + self.now - self.paused[name],
            lambda: self.events[name] + 1,
        )
        return clock

    def passes(self, seconds):
        """Members look at their clocks all the time."""
        for _ in range(round(seconds // 10)):
            self.now += 10 * SECOND
            for clock in self.clocks.values():
                clock()
        self.now += round(seconds % 10 * SECOND)

    def ask(self, late=0.0):
        """Each member that has a question asks it."""
        for name, clock in self.clocks.items():
            for other, its in self.clocks.items():
                question = clock.ask(other) if other != name else None
                if question is not None:
                    its.hear(name, question)
                    answer = its.answer(question.question)
                    self.now += round(late * SECOND)
                    clock.hear(other, answer)

    def shown(self):
        """How far the time of each member is ahead, in seconds."""
        return [round((clock() - START - self.now) / SECOND) for clock in self.clocks.values()]


def test_a_clock_that_is_set_is_followed_until_another_member_tells():
    time = Time()
    for name in "ab":
        time.member(name)
        time.passes(1)
    time.ask()
    time.ahead["b"] = 7200 * SECOND
    assert time.shown() == [0, 7200]
    assert time.clocks["b"].certain() == time.clocks["a"]()
    time.ask()
    assert time.shown() == [0, 0]
    time.ahead["b"] = 0
    assert time.shown() == [0, 0]


def test_members_go_by_the_middle_one_of_their_clocks():
    time = Time()
    for name, ahead in [("a", 500), ("b", 0), ("c", -70), ("d", 0), ("e", 10**9)]:
        time.member(name, ahead)
    time.ask()
    assert time.shown() == [0] * 5


def test_of_two_clocks_the_one_that_has_run_evenly_for_longer_counts():
    for first, second in [(100, 0), (0, 100)]:
        time = Time()
        time.member("a", first)
        time.passes(5)
        time.member("b", second)
        time.ask()
        assert time.shown() == [first, first]


def test_a_clock_that_is_sure_outweighs_those_that_are_not():
    time = Time()
    time.member("a")
    time.passes(EVEN_FOR / SECOND)
    for name, ahead in zip("bcd", (7200, 3600, 3600), strict=True):
        time.member(name, ahead)
    time.ask()
    assert time.shown() == [0] * 4


def test_a_majority_that_agrees_outvotes_a_sure_clock():
    time = Time()
    time.member("a", 7200)
    time.passes(EVEN_FOR / SECOND)
    for name in "bcd":
        time.member(name)
    time.ask()
    assert time.shown() == [0] * 4


def test_a_member_that_stays_alone_keeps_no_clock_of_those_that_went():
    time = Time()
    time.member("a")
    time.passes(5)
    alone = time.member("b", 100)
    time.ask()
    assert time.shown() == [0, 0]
    alone.forget("a")
    assert time.shown() == [0, 100]


def test_all_notice_when_a_clock_is_set_that_they_went_by():
    time = Time()
    time.member("a", 100)
    time.passes(5)
    time.member("b")
    time.ask()
    time.passes(20)
    time.ahead["a"] = 0
    assert time.shown() == [0, 100]
    time.ask()
    time.ask()
    assert time.shown() == [0, 0]


def test_a_time_is_certain_when_a_sure_clock_agrees_or_after_ten_minutes():
    time = Time()
    alone = time.member("a")
    time.passes(EVEN_FOR / SECOND)
    assert alone.is_sure
    time.ahead["a"] = 50 * SECOND
    assert (alone() - alone.certain(), alone.is_sure) == (50 * SECOND, False)
    time.passes(EVEN_FOR / SECOND - 1)
    assert alone() - alone.certain() == 50 * SECOND
    time.passes(2)
    assert (alone() - alone.certain(), alone.is_sure) == (0, True)
    other = time.member("b", -20)
    assert not other.is_sure
    time.ask()
    assert (other.is_sure, other() - other.certain()) == (True, 0)


def test_a_sleep_makes_a_clock_unsure_and_others_are_asked_again():
    time = Time()
    alone = time.member("a")
    time.passes(EVEN_FOR / SECOND)
    time.now += SLEPT + SECOND
    alone()
    assert not alone.is_sure
    assert alone.changes[-1].slept


def test_ends_are_corrected_by_how_wrong_the_clock_was_at_each_event():
    time = Time()
    alone = time.member("a", -100)
    alone()
    time.events["a"] = 3
    time.ahead["a"] = 0
    alone()
    time.events["a"] = 7
    time.ahead["a"] = 10 * SECOND
    alone()
    events = (1, 3, 4, 7, 8)
    assert [alone.correction(event) // SECOND for event in events] == [110, 110, 10, 10, 0]


def test_a_sure_clock_that_is_set_ahead_may_have_missed_a_sleep():
    time = Time()
    alone = time.member("a")
    time.passes(EVEN_FOR / SECOND)
    for ahead, correction in [(3600, 0), (0, 0), (-3600, -3600)]:
        time.ahead["a"] = ahead * SECOND
        alone()
        assert alone.correction(0) == correction * SECOND


def test_other_members_tell_that_a_sure_clock_was_wrong():
    time = Time()
    alone = time.member("a")
    time.passes(EVEN_FOR / SECOND)
    time.member("b", 7200)
    time.passes(5)
    time.ahead["a"] = 3600 * SECOND
    assert (alone() - START - time.now, alone.correction(0)) == (3600 * SECOND, 0)
    time.ask()
    assert alone.correction(0) == 7200 * SECOND


def test_an_answer_that_was_held_up_or_copied_tells_nothing():
    time = Time()
    asker, other = time.member("a"), time.member("b", 100)
    question = asker.ask("b")
    answer = other.answer(question.question)
    time.now += DELAY_MAX + 1
    asker.hear("b", answer)
    asker.hear("b", answer._replace(answer=10**15))
    assert time.shown() == [0, 100]
    assert asker.ask("b") is not None


def test_a_member_that_has_answered_is_asked_again_after_ten_minutes():
    time = Time()
    asker = time.member("a")
    time.member("b")
    time.ask(late=0.1)
    assert asker.ask("b") is None
    time.passes(ASK_EVERY / SECOND)
    assert asker.ask("b") is not None


def test_a_pause_that_no_clock_of_the_machine_counts_corrects_no_end():
    time = Time()
    for name in "ab":
        time.member(name)
        time.passes(10)
    time.ask()
    time.events["b"] = 7
    for _ in range(30):
        time.paused["b"] += 10 * SECOND
        time.passes(10)
    time.passes(ASK_EVERY / SECOND)
    assert time.shown() == [0, -300]
    time.ask()
    assert time.shown() == [0, 0]
    assert time.clocks["b"].correction(7) == 0
