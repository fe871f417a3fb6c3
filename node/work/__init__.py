"""The Python API for fleets of workers: `Node.work` and `Node.pace`.

`gossip/work` decides which worker gets which job.
"""
