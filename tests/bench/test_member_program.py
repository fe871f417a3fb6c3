"""The log of an embedded member, from which the comparisons take their times."""

import time
from types import SimpleNamespace

from coterie.bench import member_program


def test_timestamp_at_the_end_of_a_second_has_three_decimals(monkeypatch, capsys):
    clock = SimpleNamespace(time=lambda: 7.9998, gmtime=time.gmtime, strftime=time.strftime)
    monkeypatch.setattr(member_program, "time", clock)
    member_program.log("MemberFailed", "a")
    assert capsys.readouterr().err == "1970-01-01T00:00:07.999+00:00 INFO MemberFailed: a\n"
