"""Parses the metrics of an agent."""

from prometheus_client.parser import text_string_to_metric_families


def families(text):
    """Parse `text` into metric families by name, restoring the `_total` suffix of counters."""
    found = text_string_to_metric_families(text)
    return {each.name + "_total" * (each.type == "counter"): each for each in found}


def sample(family, **labels):
    """Return the value of the sample with `labels`, or raise `KeyError`."""
    return {tuple(sorted(s.labels.items())): s.value for s in family.samples}[
        tuple(sorted(labels.items()))
    ]
