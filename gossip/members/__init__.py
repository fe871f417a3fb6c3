"""SWIM membership: the member table, suspicion, dissemination, anti-entropy and reconnection.

* *Restored claim*: a claim that an earlier run saved, or that a starting member fetched about a
  missing member. It is kept outside the member table, and its member is absent unless it has left.
* *Table sync*: anti-entropy for the member table.
"""
