"""Decides what a restore changes. `node/backup/restore.py` reads the file and runs the steps.

1. The preview compares the backup with the live data, and counts the differences (`report.py`).
2. `provenance.py` decides whether the removals that the preview found need permission. That depends
   on the cluster in which the backup was taken (`backup_source.py`).
3. The merge applies the updates that this cluster has not seen (`crdt/maintenance/backup_join.py`).
4. The rewrite undoes later deletes and changes with new writes, if the caller asked for that.

`replicated.py` implements these steps for the store, and `sharded.py` for a shard.
"""
