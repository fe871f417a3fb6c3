"""The benchmark of the peak memory."""

import pytest

from coterie.bench import memory
from tests.marks import linux_only


@linux_only
@pytest.mark.usefixtures("agent_packages")
def test_every_operation_reports_its_peak(monkeypatch):
    monkeypatch.setattr(memory, "CASES", {"few": memory.Data(100, 1000)})
    monkeypatch.setattr(memory, "SETTLE_SECONDS", 0)
    steady, *peaks = memory.measure(lambda _: None)
    assert (steady.label, len(peaks)) == ("few: steady", 11)
    assert all(row.comparisons[0].value == steady.value < 2 * row.value for row in peaks)
