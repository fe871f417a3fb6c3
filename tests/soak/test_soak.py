"""Runs a short soak, and the histories that a short soak may not draw."""

import pytest

from tests.soak.__main__ import main
from tests.soak.deployments import fixed_plan, run_history

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SMALL = {"hosts": 3, "workers": 1, "is_large": False, "seeds": "dns", "handicap": "nothing"}
SMALL |= {"large_host": None, "uses_exact_limits": False}


def test_soak_loses_no_write_and_leaks_no_resource() -> None:
    assert main(["--seconds", "20", "--seed", "1"]) == 0


def test_diskless_rollouts_lose_nothing() -> None:
    plan = fixed_plan(["rolling_restart", "surge_rollout", "blue_green"])
    assert run_history(1, plan, has_disks=False, has_fixed_names=False, **SMALL) == []


def test_power_failure_with_disks_loses_nothing() -> None:
    plan = fixed_plan(["power_failure"])
    assert run_history(1, plan, has_disks=True, has_fixed_names=True, **SMALL) == []


def test_recycled_local_workers_lose_nothing() -> None:
    plan = fixed_plan(["recycle_workers"])
    assert run_history(0, plan, has_disks=False, **SMALL) == []
