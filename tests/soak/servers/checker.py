"""Writes through the workers, and compares what they read with the acknowledged writes."""

from collections import Counter

from tests.soak.load import wait_for
from tests.soak.servers.allowances import AGREEMENT_TIMEOUT_SECONDS

KEYS = [f"key-{number}" for number in range(100)]


class Checker:
    """The expected data. None stands for an ended session or an absent value."""

    def __init__(self, random):
        self._random = random
        self._sessions = {}
        self._counters = {"counter": None}
        self._entries = dict.fromkeys(KEYS)

    def log_in(self, request):
        user = f"user-{len(self._sessions)}"
        self._sessions[request.call("log_in", user)] = user

    def write(self, request):
        """Start two sessions and end one, increment the counter, and change sharded entries."""
        for _ in range(2):
            self.log_in(request)
        ended = self._random.choice([key for key, user in self._sessions.items() if user])
        request.call("log_out", ended)
        self._sessions[ended] = None
        request.call("increment", 1)
        self.record_increment(1)
        keys = self._random.sample(KEYS, 25)
        entries = dict.fromkeys(keys[:5]) | dict.fromkeys(keys[5:], len(self._sessions))
        request.call("write_entries", entries)
        self._entries |= entries

    def record_increment(self, amount):
        self._counters["counter"] = (self._counters["counter"] or 0) + amount

    def check_data(self, request):
        """Read all data once, and fail on any difference."""
        kinds = {"sessions": self._sessions, "counters": self._counters, "entries": self._entries}
        for kind, expected in kinds.items():
            found = request.call(f"read_{kind}", [*expected])
            wrong = [
                f"{key} is {found.get(key)} instead of {value}"
                for key, value in expected.items()
                if found.get(key) != value
            ]
            assert not wrong, f"process {request.process.pid}, {len(wrong)} {kind}: {wrong[:4]}"


def check_ownership(requests):
    """Wait until the workers of `requests` agree on the members, and own each key exactly once."""

    def find_problem():
        views = [request.call("list_members") for request in requests]
        if any(view != views[0] for view in views) or any(s != "alive" for _, s in views[0]):
            return f"the workers list the members {views}"
        owners = Counter(key for request in requests for key in request.call("list_own_keys", KEYS))
        if wrong := [key for key in KEYS if owners[key] != 1]:
            return f"{len(wrong)} keys have no worker or several among the members {views[0]}"
        return ""

    assert wait_for(lambda: not find_problem(), AGREEMENT_TIMEOUT_SECONDS), find_problem()
