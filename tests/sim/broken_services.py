"""Mutants of the service catalog. See `mutants`."""

from types import SimpleNamespace

from coterie.gossip.coordination import services
from coterie.gossip.coordination.services import ServiceCatalog
from coterie.gossip.member import State


def keeps_services_of_departed_members(patch):
    """Treat a departed member as failed, which keeps its services listed."""
    others = {state.name: state for state in State if state is not State.LEFT}
    patch.setattr(services, "State", SimpleNamespace(**others, LEFT=None))


def restores_deregistered_services(patch):
    """Restore a missing local record even if the application has deregistered it."""
    original = ServiceCatalog.delete

    def delete(self, instance):
        records = dict(self._local_records)
        original(self, instance)
        self._local_records = records

    patch.setattr(ServiceCatalog, "delete", delete)
