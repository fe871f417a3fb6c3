"""Expiry of entries that have a TTL (`entry_expiry.py`), and of whole names that have a deadline.

A member cannot delete a name at its deadline, because another member may have extended the deadline
concurrently. It hides the name's writes from readers instead, which can be undone, and lists them
in a cutoff. The writes are removed once no extension can arrive. A name can expire repeatedly, so
it has one cutoff per deadline.

Terms:

* *Upcoming deadline*: a deadline that has not passed on this member's clock.
* *Unpublished cutoff*: a cutoff that is only in this member's memory. The member publishes it by
  merging it into the name's stored cutoffs, which replicate.
* *Confirmed cutoff*: a cutoff whose time has certainly passed. It forbids further extensions.
* *Final cutoff*: a cutoff that has replaced its deadline in the store, because the application has
  written to the name again, or because no extension has arrived.
* *Irrevocable cutoff*: a cutoff that is confirmed and final. Its writes may be removed.
* *Retracted cutoff*: a cutoff that was emptied, because its deadline was extended or a clock was
  wrong.

Start reading at `expired_names.py`, which has the rules. `deadlines.py` and `cutoffs.py` define the
replicated state, and `name_expiry.py` schedules the work.
"""
