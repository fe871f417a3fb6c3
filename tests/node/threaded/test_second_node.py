"""Starting a duplicate node in the same process, as rerunning a notebook cell does, is rejected."""

import asyncio
from uuid import uuid4

import pytest

from coterie import AsyncioNode, BlockingNode, Config
from coterie.node import StartError
from tests.node import trio_nodes
from tests.node.workers import clean_up
from tests.ports import reserve_port


@pytest.fixture
def application():
    name = f"test-{uuid4()}"
    yield name
    clean_up(name)


def config(**settings):
    return trio_nodes.config("a", secret=None, **settings)


def assert_rejected(settings):
    with pytest.raises(StartError, match=r"'a' is already running .*; try: call node\.close\(\)"):
        BlockingNode(settings).start()


def test_duplicate_name_in_an_application_is_rejected(application):
    settings = Config.local(application, name="a")
    with BlockingNode(settings) as node:
        assert_rejected(settings)
        with BlockingNode(Config.local(application, name="b")), BlockingNode(config()):
            assert node.phase == "running"
        node.leave()
        with BlockingNode(settings):
            pass


def test_default_name_gets_a_suffix(application):
    with BlockingNode(Config.local(application)) as one, BlockingNode(one.config) as two:
        assert two.name == f"{one.name}-2"


def test_duplicate_name_in_a_joined_cluster_is_rejected():
    with BlockingNode(trio_nodes.config("b", secret=None)) as b:
        settings = config(join=[str(b.address)])
        with BlockingNode(settings) as node:
            assert_rejected(settings)
            assert_rejected(config(join=[f"localhost:{node.address.port}"]))
            with BlockingNode(config()) as elsewhere, BlockingNode(config(cluster="another")):
                assert elsewhere.name == node.name


def test_duplicate_port_or_data_directory_is_rejected(application, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with BlockingNode(Config.local(application, name="a", data_dir="var")) as node:
        with BlockingNode(Config.local(application, data_dir=tmp_path / "var")) as other:
            assert other.name != node.name, "each node has its own subdirectory"
        assert_rejected(config(cluster="another", data_dir="var"))
    port = reserve_port()
    with BlockingNode(config(bind=f"127.0.0.1:{port}")):
        assert_rejected(Config(bind=f"127.0.0.1:{port}"))


def test_duplicate_asyncio_node_is_rejected(application):
    async def main():
        async with AsyncioNode(Config.local(application, name="a")) as node:
            with pytest.raises(StartError, match=r"node\.close\(\)"):
                await AsyncioNode(node.config).start()

    asyncio.run(main())
