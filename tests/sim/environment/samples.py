"""Summarizes samples of random faults."""


def fraction(flags: list[bool]) -> float:
    return sum(flags) / len(flags)
