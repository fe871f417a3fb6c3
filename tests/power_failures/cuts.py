"""Records a scenario, rebuilds its disks as of each cut, and judges what a new process finds."""

import hashlib
import random
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.power_failures import block_log, machine
from tests.power_failures.block_log import Event, Kind
from tests.power_failures.drives import logged_drive
from tests.power_failures.processes import ProcessError, call_in_process

TORN_UNITS_BYTES = (512, 4096, 4096, 128 * 1024)
"""The sizes of the pieces that a drive may keep or lose as a whole."""

TORN_SHARES = (0.3, 0.6, 0.9)
"""The probabilities with which a drive may keep each piece."""


class Cut(NamedTuple):
    position: int
    """The index of the flush that the power failure prevents."""
    is_torn: bool


@dataclass
class Outcome:
    cuts: int = 0
    unmountable: int = 0
    """The torn cuts that the file system itself has not survived. They do not count as `cuts`."""
    problems: Counter = field(default_factory=Counter)

    @property
    def has_passed(self):
        return self.cuts > 0 and not self.problems

    def __str__(self):
        summary = f"{self.problems.total()} of {self.cuts} cuts did harm"
        if self.unmountable:
            summary += f", and {self.unmountable} torn images did not mount"
        details = [f"  {count} x {problem}" for problem, count in self.problems.most_common(5)]
        return "\n".join([summary, *details])


class Trial:
    """One run of `scenario` on `file_system`, and the cuts of that run."""

    def __init__(self, scenario, file_system, seed):
        self._scenario = scenario
        self._file_system = file_system
        self._random = random.Random(seed)
        self._found = {}
        """The result of `Scenario.read` for each state of the files. Many cuts share a state."""
        self._outcome = Outcome()

    def run(self, max_cuts):
        """Record the workload, make up to `max_cuts` cuts, and return the outcome."""
        images = self._prepare()
        events = self._record(images)
        chosen = self._choose_cuts(events, max_cuts)
        # From here on, `images` have the flushed writes, and `unflushed` has the others.
        unflushed = [[] for _ in images]
        facts = {}
        for position, event in enumerate(events):
            facts |= event.facts
            if Cut(position, is_torn=False) in chosen:
                self._check(machine.copy_images(images, "cut"), facts, is_torn=False)
            if Cut(position, is_torn=True) in chosen and any(unflushed):
                self._check(self._tear(images, unflushed), facts, is_torn=True)
            if event.kind is Kind.WRITE:
                unflushed[event.disk].append(event)
            elif event.kind is Kind.FLUSH:
                apply_writes(images[event.disk], unflushed[event.disk])
                unflushed[event.disk].clear()
        return self._outcome

    def _prepare(self):
        disks = range(len(self._scenario.flush_seconds))
        images = [machine.format_image(f"base{disk}", self._file_system) for disk in disks]
        with machine.booted(images, self._file_system):
            call_in_process(self._scenario.prepare)
        return images

    def _record(self, images):
        """Run the workload on copies of `images`, and return its events."""
        with ExitStack() as stack:
            drives = [
                stack.enter_context(logged_drive(disk, copy, self._scenario.flush_seconds[disk]))
                for disk, copy in enumerate(machine.copy_images(images, "live"))
            ]
            # The unmount stands for the kernel's writeback, which a cut can interrupt too.
            with machine.booted(drives, self._file_system):
                call_in_process(self._scenario.work)
        # The added flush allows a cut after the last event.
        return [*block_log.take_events(), Event(Kind.FLUSH)]

    def _choose_cuts(self, events, max_cuts):
        """Return a sample of the cuts, or all of them if `max_cuts` is None.

        A missing sync may show only at the first flush after a confirmation. A small random sample
        would miss those cuts, so they come first.
        """
        decisive = []
        others = []
        facts = {}
        has_new_facts = False
        for position, event in enumerate(events):
            if event.kind is Kind.FACTS:
                facts |= event.facts
                has_new_facts = True
            elif event.kind is Kind.FLUSH and self._scenario.is_relevant(facts):
                (decisive if has_new_facts else others).append(Cut(position, is_torn=False))
                others.append(Cut(position, is_torn=True))
                has_new_facts = False
        self._random.shuffle(decisive)
        self._random.shuffle(others)
        return set((decisive + others)[:max_cuts])

    def _tear(self, images, unflushed):
        """Return copies of `images` that also have random pieces of the `unflushed` writes."""
        unit = self._random.choice(TORN_UNITS_BYTES)
        share = self._random.choice(TORN_SHARES)
        copies = machine.copy_images(images, "cut")
        for copy, writes in zip(copies, unflushed, strict=True):
            pieces = [
                write._replace(offset=write.offset + start, data=write.data[start : start + unit])
                for write in writes
                for start in range(0, len(write.data), unit)
            ]
            apply_writes(copy, [piece for piece in pieces if self._random.random() < share])
        return copies

    def _check(self, images, facts, *, is_torn):
        """Boot from `images`, and add the verdict to the outcome."""
        with ExitStack() as stack:
            try:
                stack.enter_context(machine.booted(images, self._file_system))
                state = hash_files(), facts.get("phase")
            except ProcessError, OSError:
                # Only torn writes excuse a file system. Otherwise the test itself is broken.
                if not is_torn:
                    raise
                self._outcome.unmountable += 1
                return
            self._outcome.cuts += 1
            if problem := self._find_problem(state, facts):
                self._outcome.problems[problem] += 1

    def _find_problem(self, state, facts):
        if state not in self._found:
            try:
                self._found[state] = call_in_process(self._scenario.read, facts.get("phase"))
            except ProcessError as error:
                return f"the restart has failed: {error}"
        return self._scenario.judge(self._found[state], facts)


def apply_writes(image, writes):
    with image.open("r+b") as file:
        for write in writes:
            file.seek(write.offset)
            file.write(write.data)


def hash_files():
    """Return a hash of the names and contents of all files on the mounted disks."""
    digest = hashlib.blake2b()
    for path in sorted(path for root in machine.MOUNT_POINTS for path in root.rglob("*")):
        contents = hashlib.blake2b(path.read_bytes()).digest() if path.is_file() else None
        digest.update(repr((path, contents)).encode())
    return digest.digest()
