"""Cluster membership and replicated data for Python processes, without a server.

    from coterie import Config, Node  # or BlockingNode, AsyncioNode

`coterie.node` has the rest of a member, `coterie.crdt` values that merge, `coterie.sim` whole
clusters in virtual time, `coterie.adapters` back ends for web frameworks, `coterie.gossip` the
protocol. Each is loaded when it is first used.
"""

import os

__all__ = ["AsyncioNode", "BlockingNode", "Config", "Node"]

__version__ = "0.4.0.dev0"

if os.path.exists(os.path.join(__path__[0], "README.md")):  # a checkout: no wheel has that file
    __path__.insert(0, os.path.dirname(os.path.realpath(__path__[0])))

TYPE_CHECKING = False  # type checkers know the name; `typing` takes longer to load than all of this
if TYPE_CHECKING:
    from coterie.node import AsyncioNode, BlockingNode, Config, Node
else:

    def __getattr__(name: str) -> object:
        """A package, or what `__all__` names, loaded when it is first used."""
        places = {
            "Node": "node.node",
            "Config": "node.config",
            "AsyncioNode": "node.threaded.asyncio_node",
            "BlockingNode": "node.threaded.blocking",
        }
        if name not in (*places, "crdt", "gossip", "node", "agent", "cli", "sim", "adapters"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        try:
            module = import_module(f"coterie.{places.get(name, name)}")
            return getattr(module, name) if name in places else module
        except ModuleNotFoundError as error:
            if not (error.name or "").startswith("coterie."):
                raise  # a dependency is missing
            raise ImportError(
                f"coterie is only partly installed: {error.name} is missing;"
                " try: pip install --force-reinstall coterie"
            ) from None
