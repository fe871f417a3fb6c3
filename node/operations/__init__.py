"""The parts of the `Node` API that act on the cluster: keys, tags, `sync` and `verify`."""
