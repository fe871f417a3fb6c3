"""Without tokens, an agent serves only its own user and root."""

import os
import subprocess
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from coterie.agent import local_users
from coterie.agent.client import Client
from coterie.node import platform
from tests.agent.http.calling import assert_problem, http_request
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


@linux_only
async def test_token_admits_the_own_user_where_the_kernel_names_nobody(monkeypatch, caplog):
    monkeypatch.setattr(platform, "socket_owner", lambda *_: None)
    async with served() as address:
        agent = SimpleNamespace(http=address)
        get = partial(
            trio.to_thread.run_sync, http_request, agent, "GET", "/v1/sd/prometheus", None
        )
        problem = assert_problem(await get({}), 401)
        token = trio.Path(problem["token_file"])
        assert (await token.stat()).st_mode & 0o077 == 0
        assert problem["token_file"] in caplog.text
        assert (await get({"Authorization": "Bearer wrong"}))[0] == 401
        assert (await get({"Authorization": f"Bearer {await token.read_text()}"}))[0] == 200
        with Client(f"http://{address}") as client:
            assert await trio.to_thread.run_sync(client.get, "v1", "status")


@linux_only
@pytest.mark.parametrize(("has_fallback", "status"), [(True, 401), (False, 403)])
async def test_refusal_names_no_missing_token_file(monkeypatch, tmp_path, has_fallback, status):
    (tmp_path / "file").touch()
    paths = [tmp_path / "file" / "token"] + [tmp_path / "tokens" / "token"] * has_fallback
    monkeypatch.setattr(platform, "socket_owner", lambda *_: None)
    monkeypatch.setattr(local_users, "token_files", lambda _: paths)
    async with served() as address:
        agent = SimpleNamespace(http=address)
        response = await trio.to_thread.run_sync(http_request, agent, "GET", "/v1/names")
    problem = assert_problem(response, status)
    assert problem.get("token_file") == (str(paths[1]) if has_fallback else None)
    assert (str(paths[1]) if has_fallback else "write its token") in problem["detail"]


@linux_only
async def test_token_admits_the_own_user_at_a_mapped_address(monkeypatch):
    monkeypatch.setattr(platform, "socket_owner", lambda *_: None)
    async with served() as address:
        port = int(address.rpartition(":")[2])
        token = local_users.tokens["127.0.0.1", port]
        assert local_users.read_token(("::ffff:127.0.0.1", port)) == token


@linux_only
def test_root_reads_the_token_of_another_user_but_follows_no_link(monkeypatch, tmp_path):
    if os.geteuid() != 0:
        pytest.skip("changing the user requires root")
    monkeypatch.setattr(platform, "SHARED_DIRS", [str(tmp_path)])
    address = "127.0.0.1", 1
    own = local_users.token_files(address)[0]
    path = tmp_path / f"coterie-{NOBODY}" / own.parent.name / own.name
    path.parent.mkdir(parents=True)
    path.write_text("abc123", "ascii")
    for each in (path, path.parent, path.parent.parent):
        os.chown(each, NOBODY, -1)
    assert local_users.read_token(address) == "abc123"
    (private := tmp_path / "private").write_text("password", "ascii")
    for link in (path.symlink_to, path.hardlink_to):
        path.unlink()
        link(private)
        assert local_users.read_token(address) is None
