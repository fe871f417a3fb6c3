"""Looks up SRV records (RFC 2782) for `dns+srv://` seeds, using dnspython."""

import dns.exception
import dns.resolver

SERVICE_PREFIX = "_coterie._udp."
"""The prefix to retry with if the name itself has no SRV records."""

LOOKUP_TIMEOUT_SECONDS = 10.0
"""Long enough for two attempts at each of two name servers."""


def query_srv(name: str) -> list[tuple[str, int]]:
    """Return the (host, port) targets of `name`, best first, or raise `OSError` if none exist."""
    resolver = dns.resolver.Resolver()
    names = [name] if name.startswith("_") else [name, SERVICE_PREFIX + name]
    failure = f"{name} has no SRV records"
    for candidate in names:
        try:
            records = resolver.resolve(
                candidate, "SRV", lifetime=LOOKUP_TIMEOUT_SECONDS, search=True
            )
        except dns.resolver.NoAnswer, dns.resolver.NXDOMAIN:
            continue
        except dns.exception.DNSException as error:
            failure = str(error)
            continue
        ordered = sorted(records, key=lambda record: (record.priority, -record.weight))
        targets = [(record.target.to_text(omit_final_dot=True), record.port) for record in ordered]
        # A target of "." means that the service is not available.
        if targets := [(host, port) for host, port in targets if host and port]:
            return targets
    raise OSError(failure)
