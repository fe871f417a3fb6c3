"""Refuses an agent whose default `bind` cannot reach any of its join addresses.

The default is a loopback address. Binding all interfaces instead would open a port unasked, and
would not be enough: the seed usually lacks `bind` too. The new agent would then find a closed port,
and found a second cluster.
"""

from coterie.gossip import Address
from coterie.node.configuration.config import Config
from coterie.node.errors import ConfigError
from coterie.node.network.addresses import split_join
from coterie.node.network.join_files import resolve_all
from coterie.node.network.seeds import JOIN_TIMEOUT_SECONDS, Resolver
from coterie.node.network.udp import is_local, is_loopback


async def require_reachable_seed(config: Config) -> None:
    """Raise `ConfigError` if `config` binds loopback, and joins only other hosts.

    A name that does not resolve now counts for neither side.
    """
    bound = config.bind_address
    if not is_loopback(bound.host):
        return
    seeds = await _resolve(config)
    remote = [seed for seed in seeds if not is_local(seed.host)]
    # Hosts often share one list, in which each finds its own address with the agent's own port.
    may_join_locally = bound in seeds or any(
        seed.port != bound.port for seed in seeds if seed not in remote
    )
    if remote and not may_join_locally:
        seed = remote[0]
        wildcard = "::" if ":" in seed.host else "0.0.0.0"  # noqa: S104
        secret = "" if config.secret else ", both with --secret-file from `coterie keygen`"
        raise ConfigError(
            "bind",
            f"is required to join {seed}, which is on another host",
            why=f"the default, {bound}, reaches only this host",
            remedy=f"pass --bind {Address(wildcard, bound.port)} to this agent, and"
            f" --bind {Address(wildcard, seed.port)} to the agent at {seed.host}{secret}",
        )


async def _resolve(config: Config) -> list[Address]:
    endpoints = list(map(split_join, config.join))
    resolved, _ = await resolve_all(endpoints, Resolver().resolve, JOIN_TIMEOUT_SECONDS)
    return [address for endpoint in endpoints for address in resolved.get(endpoint, ())]
