"""Serverless backends for third-party packages. Each backend has its own module.

    use(HostAgent(Config.local("shop", data_dir="/var/lib/shop")))

Without a call to `use`, the adapters start a node in each process.

* *Adapter*: a backend for another library, such as a cache or a session store.
* *Worker*: a process of a web application or a task queue that uses an adapter.
* *Embedded node*: a node that runs in the application's own process.
"""

from coterie.adapters.host_agent.settings import HostAgent
from coterie.adapters.shared_node import shared_node, use

__all__ = ["HostAgent", "shared_node", "use"]
