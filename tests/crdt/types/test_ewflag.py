"""Tests for `EWFlag`: an enable wins over a concurrent disable."""

from coterie.crdt import CausalContext, Delta, EWFlag


def test_flag_starts_disabled_and_can_be_toggled() -> None:
    a = EWFlag("a")
    assert (a.value, bool(a), repr(a)) == (False, False, "EWFlag(False)")
    a.enable()
    assert (a.value, bool(a), repr(a)) == (True, True, "EWFlag(True)")
    a.enable()
    a.disable()
    assert a.value is False


def test_enable_survives_concurrent_disable() -> None:
    a = EWFlag("a")
    a.enable()
    b = a.fork("b")
    off, on = a.disable(), b.enable()
    for deltas in ([off, on], [on, off], [off.join(on)]):
        late = EWFlag("late")
        for delta in deltas:
            late.merge(delta)
        assert late.value is True
    assert a.merge(b)
    assert a.value is True


def test_disable_removes_all_observed_enables() -> None:
    a, b = EWFlag("a"), EWFlag("b")
    a.enable()
    b.enable()
    a.merge(b)
    assert b.merge(Delta.from_bytes(a.disable().to_bytes()))
    assert a.value is b.value is False


def test_disable_arriving_early_cancels_late_enables() -> None:
    a, b = EWFlag("a"), EWFlag("b")
    first, second, off = a.enable(), a.enable(), a.disable()
    for delta in (off, second, first):
        b.merge(delta)
        assert b.value is False
    assert b == a


def test_disabling_a_disabled_flag_is_a_no_op() -> None:
    a = EWFlag("a")
    assert not a.fork("b").merge(a.disable())
    assert a == EWFlag("b")


def test_disabled_flag_retains_only_its_context() -> None:
    a = EWFlag("a")
    for _ in range(100):
        a.enable()
        a.disable()
    assert a.context == CausalContext([("a", 1, 200)])
    assert a.residue == 0
    assert len(a.to_bytes()) < 32
