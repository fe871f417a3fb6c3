"""Every wait and allowance of the checker. A read is never repeated, and no call may raise.

1. Servers and calls get `TIMEOUT_SECONDS`, and uvicorn's health check `HEALTH_CHECK_SECONDS`.
2. Sharded calls on a node get `SHARD_TIMEOUT_SECONDS` instead of the default timeout.
3. Key ownership is guaranteed only once views agree, so it gets `AGREEMENT_TIMEOUT_SECONDS`.
4. A pause counts as a partition (COORD-24, SHARD-1), so nothing is written during a pause, or
   afterwards until the views agree. Reads do not wait.
5. The logs may have the errors that `remove_allowed_errors` removes, and no others.
6. A service gets `STOP_SECONDS` to stop. Celery gets no call while it stops, because its workers
   abort their tasks on `SIGTERM`. `tasks.py` repairs a race in Celery's own shutdown.
"""

import re

TIMEOUT_SECONDS = 90
"""The time for a process to start, respond or exit. gunicorn's own timeouts are as long."""

STOP_SECONDS = 15
"""The time from a service's last request until its last exit. An idle agent would stay for 20 s."""

HEALTH_CHECK_SECONDS = 25
"""The time after which uvicorn replaces a silent worker, whether it is paused or exiting."""

SHARD_TIMEOUT_SECONDS = 20
"""The time for a sharded call, which after a restart waits for other members to start."""

AGREEMENT_TIMEOUT_SECONDS = 30
"""The time until all workers list the same members, and each key has exactly one owner."""

LOST_TASK = (
    r"^.* WorkerLostError\('Worker exited prematurely: {}.*\n(?:(?!\d{{4}}-).*\n)+?"
    r"billiard.exceptions.WorkerLostError.*"
)

SIGNALED_WORKER = r"^.* Process 'ForkPoolWorker-\d+' pid:\d+ exited with 'signal (?:9|15).*"


def remove_allowed_errors(log):
    """Remove Celery's reports of the workers that the history has signaled, and of their tasks.

    If another worker exits before Celery reports the task of a killed worker, Celery forgets the
    signal, and reports that task with exit code 0. Each killed worker excuses one such report.
    """
    kills = log.count("exited with 'signal 9") - log.count("('Worker exited prematurely: signal 9")
    for _ in range(kills):
        log = re.sub(LOST_TASK.format("exitcode 0"), "", log, count=1, flags=re.MULTILINE)
    pattern = f"{SIGNALED_WORKER}|{LOST_TASK.format('signal (?:9|15)')}"
    return re.sub(pattern, "", log, flags=re.MULTILINE)
