"""A member's own life cycle: readiness, naming, clone detection, and leaving.

* *Data source*: a member that has announced data to a starting member.
* *Early admission*: an admission by a member that is itself still looking for the cluster. It does
  not end the seed wait of the admitted member.
* *Handoff goal*: the causal context of the updates that a leaving member must pass on.
* *Remaining member*: a running member that is not known to be leaving.
* *Search*: the wait of a member without stored state for the join addresses of all new members.
* *Successor*: the member that has agreed to inherit the lanes and rights of a leaving member.
"""
