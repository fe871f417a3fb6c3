"""Serverless backends for third-party packages. Each public module supports one package.

coterie.adapters.use(node)  # Optional: by default, the adapters start their own node.
"""

from coterie.adapters.shared_node import shared_node, use

__all__ = ["shared_node", "use"]
