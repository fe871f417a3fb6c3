"""The store: all named values of one member, with their log, hashes and disk records."""

# Earlier releases defined these classes in a module with the path of this package.
from coterie.crdt.store.store import Store as Store
from coterie.crdt.store.store import UnknownBaseline as UnknownBaseline
from coterie.old_names import add_old_globals

add_old_globals(__name__)
