"""One background process per application and host, which stores the data of all its workers.

* `settings.py` has the public `HostAgent`.
* `client.py` runs in a worker. It connects to the agent, and uses `launch.py` if no agent runs.
* `process.py` is the agent's life: its start, its replacement and its exit. `server.py` runs the
  operations that the workers send.
* `protocol.py` defines the messages, and `files.py` the sockets and locks.

A worker imports neither trio nor the gossip protocol, and starts no thread.
"""
