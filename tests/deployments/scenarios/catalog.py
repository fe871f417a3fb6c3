"""The scenarios, by the names that `--only` accepts."""

from tests.deployments.scenarios.acknowledgments import ThirdMemberAcks
from tests.deployments.scenarios.base import Scenario
from tests.deployments.scenarios.batches import BatchStream
from tests.deployments.scenarios.deadlines import NearDeadline
from tests.deployments.scenarios.directories import OldDirectories
from tests.deployments.scenarios.expiries import MassExpiry
from tests.deployments.scenarios.leaves import LeaveOutage
from tests.deployments.scenarios.rights import RightsHandover
from tests.deployments.scenarios.shards import ShardRaces
from tests.deployments.scenarios.starts import StartOutage
from tests.deployments.scenarios.tombstones import LatePuts

SEEDS_PER_SCENARIO = 12
"""Without `--only`, each scenario runs with this many of the seeds."""

SCENARIOS: dict[str, type[Scenario]] = {
    "starts": StartOutage,
    "leaves": LeaveOutage,
    "tombstones": LatePuts,
    "expiries": MassExpiry,
    "directories": OldDirectories,
    "deadlines": NearDeadline,
    "acknowledgments": ThirdMemberAcks,
    "shards": ShardRaces,
    "batches": BatchStream,
    "rights": RightsHandover,
}
