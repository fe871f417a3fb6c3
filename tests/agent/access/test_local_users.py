"""Without tokens, an agent serves only its own user and root."""

import os
import subprocess
from functools import partial

import pytest
import trio

from tests.agent.http.served import served
from tests.marks import linux_only

NOBODY = 65534


@linux_only
@pytest.mark.needs("curl")
@pytest.mark.parametrize(
    ("any_local_user", "path", "status"),
    [(False, "v1/names", b"403"), (False, "readyz", b"200"), (True, "v1/names", b"200")],
)
async def test_another_user_gets_only_probes_by_default(any_local_user, path, status):
    if os.geteuid() != 0:
        pytest.skip("changing the user requires root")
    async with served(any_local_user=any_local_user) as address:
        command = ["curl", "-s", "--noproxy", "*", "-w", "%{http_code}", f"http://{address}/{path}"]
        run = partial(subprocess.run, command, user=NOBODY, capture_output=True, timeout=30)
        assert (await trio.to_thread.run_sync(run)).stdout.endswith(status)
