"""Work queues: hands each entry of a map to one worker, until a worker reports that it is done.

No member can take a job atomically, so the workers avoid each other instead. All of that only
prevents repeats. A job is safe because nothing removes it except `Completions`.

* *Job*: an entry of the map. Its *ID* is a hash of its key, so that no record keeps an erased key.
* *Worker of a queue*: a process that has asked for a job recently (`enrollment.py`).
* *Share*: the buckets of jobs from which one worker may take. A job's ID decides its bucket.
* *Deal*: the replicated record that gives each worker its share (`dealer.py`).
* *Claim on a job*: the replicated record of an attempt (`claims.py`). It keeps the job out of all
  shares until it times out or its worker is gone, and it counts the attempts.
* *Reservation*: a job whose claim goes out before the job starts (`reservations.py`).
* *Suspect*: a job whose worker has vanished during its previous attempt (`suspects.py`).

`choosing.py` decides what happens to the next job, and `queue.py` connects the parts. A member that
runs no worker replicates their records like any other data.
"""
