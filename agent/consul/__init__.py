"""The subset of Consul's HTTP API that a cluster without consensus servers can support."""
