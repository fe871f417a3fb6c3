"""A process that starts a node again, as a notebook does, is told to close the first one."""

import asyncio
from uuid import uuid4

import pytest

from coterie import AsyncioNode, BlockingNode, Config
from coterie.node import StartError
from tests.node import test_node
from tests.node.workers import clean_up


@pytest.fixture
def application():
    name = f"test-{uuid4()}"
    yield name
    clean_up(name)


def config(**settings):
    return test_node.config("a", secret=None, **settings)


def refused(settings):
    with pytest.raises(StartError, match=r"'a' already .*; try: node\.close\(\)"):
        BlockingNode(settings).start()


def test_a_name_is_given_once_in_an_application(application):
    settings = Config.local(application, name="a")
    with BlockingNode(settings) as node:
        refused(settings)
        with BlockingNode(Config.local(application, name="b")), BlockingNode(config()):
            assert node.phase == "running"
        node.leave()
        with BlockingNode(settings):
            pass


def test_a_name_that_was_not_given_is_found(application):
    with BlockingNode(Config.local(application)) as one, BlockingNode(one.config) as two:
        assert two.name == f"{one.name}-2"


def test_a_name_is_given_once_in_a_cluster_that_is_joined():
    with BlockingNode(test_node.config("b", secret=None)) as b:
        settings = config(join=[str(b.address)])
        with BlockingNode(settings) as node:
            refused(settings)
            refused(config(join=[f"localhost:{node.address.port}"]))
            with BlockingNode(config()) as elsewhere, BlockingNode(config(cluster="another")):
                assert elsewhere.name == node.name


def test_a_port_and_a_data_directory_are_used_once(application, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with BlockingNode(Config.local(application, name="a", data_dir="var")) as node:
        with BlockingNode(Config.local(application, data_dir=tmp_path / "var")) as other:
            assert other.name != node.name, "each process has a part of it"
        refused(config(cluster="another", data_dir="var"))
        port = node.address.port
    with BlockingNode(config(bind=f"127.0.0.1:{port}")):
        refused(Config(bind=f"127.0.0.1:{port}"))


def test_an_asyncio_node_is_refused_too(application):
    async def main():
        async with AsyncioNode(Config.local(application, name="a")) as node:
            with pytest.raises(StartError, match=r"node\.close\(\)"):
                await AsyncioNode(node.config).start()

    asyncio.run(main())
