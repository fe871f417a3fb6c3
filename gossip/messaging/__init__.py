"""Application messaging: broadcast events, queries and query responses.

* *Burst*: a rapid series of user events, or the parts of a large event, which the origin sends
  directly instead of gossiping them.
* *Event stream*: the numbered user events of one origin process.
"""
