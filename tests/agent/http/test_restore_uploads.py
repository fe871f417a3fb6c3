"""The restore route works without a writable temporary directory."""

import tempfile

import pytest
from starlette.requests import Request

from coterie import Node
from coterie.agent.http import data
from coterie.agent.http.requests.problems import Problem
from tests.node.trio_nodes import config


async def delete_and_restore(node, directory, monkeypatch):
    path = directory / "backup"
    node.map("stock")["tea"] = 1
    await node.backup(path)
    del node.map("stock")["tea"]

    async def receive():
        return {"type": "http.request", "body": path.read_bytes()}

    request = Request({"type": "http", "query_string": b"undelete=true"}, receive)
    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(directory / "missing"))
        await data.BackupRoutes(node).restore(request)
    assert node.map("stock")["tea"] == 1


async def test_upload_falls_back_to_the_data_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(data, "MAX_IN_MEMORY_UPLOAD_BYTES", 0)
    async with Node(config("a", data_dir=tmp_path / "data")) as node:
        await delete_and_restore(node, tmp_path, monkeypatch)


async def test_upload_falls_back_to_bounded_memory(tmp_path, monkeypatch):
    async with Node(config("a")) as node:
        await delete_and_restore(node, tmp_path, monkeypatch)
        monkeypatch.setattr(data, "MAX_IN_MEMORY_UPLOAD_BYTES", 10)
        with pytest.raises(Problem, match="TMPDIR"):
            await delete_and_restore(node, tmp_path, monkeypatch)
