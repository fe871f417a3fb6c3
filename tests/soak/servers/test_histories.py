"""Runs one short history of a real server in CI, and a history of every setup in `make long`."""

import pytest

from tests.marks import linux_only
from tests.soak.servers.histories import SERVERS, STORAGES, run_server_history

pytestmark = [linux_only, pytest.mark.timeout(600)]

PRELOADED_EMBEDDED_SEED = 9


def test_preloaded_gunicorn_keeps_its_data_and_keys():
    assert run_server_history(PRELOADED_EMBEDDED_SEED, ["reload", "kill_worker", "restart"]) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(len(SERVERS) * len(STORAGES)))
def test_every_server_and_storage_keeps_its_data_and_keys(seed):
    assert run_server_history(seed) == []
