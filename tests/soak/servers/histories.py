"""Takes real servers through seeded histories, and checks every worker after each step.

A seed determines the setup, the steps and the writes, but not the timing. Any twelve consecutive
seeds cover each server with each storage. `allowances` lists what the checker tolerates.
"""

import re
import shutil
import signal
import tempfile
import time
import traceback
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.adapters.host_agent.hosts import freeze, has_exited, kill
from tests.soak.servers.allowances import remove_allowed_errors
from tests.soak.servers.checker import Checker, check_ownership
from tests.soak.servers.site import Site, wait_for_exit, wait_until

SERVERS = "gunicorn", "gunicorn-preload", "uvicorn", "celery"

STORAGES = "embedded", "agent", "both"
"""With `both`, sessions and counters are in a `HostAgent`, and each worker also has a node. With
`agent`, no process owns keys. A site with a `HostAgent` also runs Celery as a second service.
"""

STEPS = 6
MIN_WORKERS, MAX_WORKERS = 2, 4
JOB_DIRECTORIES = "cron", "home"
START_METHODS = "fork", "spawn", "forkserver"
ERROR_LINE_PATTERN = re.compile(r"^(?:\S+ \S+ (?:ERROR|CRITICAL) |Traceback).*", re.MULTILINE)


class Setup(NamedTuple):
    server: str
    storage: str
    max_requests: int
    """The number of requests after which the server recycles a worker, or 0 for never."""
    has_data_dir: bool = True
    task_niceness: int = 0
    """If this is not 0, the agent can tell the two services apart, as it can by control groups."""

    @classmethod
    def draw(cls, seed, random):
        server, storage = SERVERS[seed % len(SERVERS)], STORAGES[seed % len(STORAGES)]
        setup = cls(server, storage, max_requests=random.choice([0, 0, 5]))
        if storage == "embedded":
            return setup
        has_data_dir = storage == "both" or random.random() < 0.5
        return setup._replace(has_data_dir=has_data_dir, task_niceness=random.choice([0, 1]))

    def list_operations(self):
        """Return the names of the methods of `History` that apply to this setup."""
        names = ["restart", "crash", "kill_worker", "pause", "run_command", "run_pool", "replace"]
        if self.server.startswith("gunicorn"):
            names += ["reload", "resize", "upgrade"]
        # If uvicorn also recycles workers, their exits do not show that it has handled a signal.
        if self.server == "uvicorn" and not self.max_requests:
            names += ["reload", "resize"]
        if self.storage != "embedded":
            names += ["restart_server", "restart_tasks"] * 2
            names += ["kill_agent", "run_job", "run_job_first"]
        if self.max_requests:
            names.append("recycle")
        return names


class History:
    """The operations on one site."""

    def __init__(self, site, setup, random):
        self._site, self._setup, self._random = site, setup, random
        self._server, self._tasks = site.server, site.tasks
        self._checker = Checker(random)
        self._size = MIN_WORKERS
        """The number of workers that the server keeps running."""

    def _occupy(self, number=None):
        return self._server.occupy(number or self._size, self._checker.check_data)

    def _occupy_one(self, service):
        return service.occupy(1, self._checker.check_data)

    @contextmanager
    def _occupy_all(self):
        """Yield a request in every worker of every service."""
        with ExitStack() as stack:
            requests = stack.enter_context(self._occupy())
            if self._tasks is not None:
                requests = requests + stack.enter_context(self._occupy_one(self._tasks))
            yield requests

    def _write_and_check(self, writer, readers):
        self._checker.write(writer)
        for reader in readers:
            self._checker.check_data(reader)

    def check(self):
        """Check the data and the keys of every worker, and that all workers see a new write."""
        with self._occupy_all() as requests:
            if self._setup.storage != "agent":
                check_ownership(requests)
            self._write_and_check(self._random.choice(requests), requests)

    def start(self):
        self._server.start(self._size)
        self._start_tasks()

    def _start_tasks(self):
        if self._tasks is not None:
            self._tasks.start(1)

    def _start_resized(self):
        self._size = self._random.randint(MIN_WORKERS, MAX_WORKERS)
        self._server.start(self._size)

    def stop(self):
        """Stop the task worker, and then stop the server and all agents during a request."""
        if self._tasks is not None:
            self._tasks.terminate()
            self._tasks.wait_until_stopped()
        with self._occupy() as requests:
            processes = [self._server.master, *self._site.host.agents()]
            for process in processes:
                process.terminate()
            self._checker.write(self._keep_one(requests))
        wait_for_exit(processes)

    def _keep_one(self, requests):
        """End all of `requests` but one, and return that slow request."""
        slow, *others = self._random.sample(requests, len(requests))
        for request in others:
            request.close()
        return slow

    def restart(self):
        """Stop everything, and sometimes run a command before the next start."""
        self.stop()
        if self._random.random() < 0.3:
            self.run_command()
        self._start_resized()
        self._start_tasks()

    def restart_server(self):
        self._stop_service(self._server, survivor=self._tasks)
        self._start_resized()

    def restart_tasks(self):
        self._stop_service(self._tasks, survivor=self._server)
        self._start_tasks()

    def _stop_service(self, service, survivor):
        """Stop `service` as systemd does, while `survivor` is either busy or idle."""
        is_survivor_busy, is_request_slow = (self._random.random() < 0.5 for _ in range(2))
        with ExitStack() as stack:
            requests = []
            if service.program != "celery":
                requests += stack.enter_context(self._occupy_one(service))
            if is_survivor_busy:
                requests += stack.enter_context(self._occupy_one(survivor))
            agents = {*self._site.host.agents()} & {*service.list_processes()}
            service.terminate()
            # A request that outlasts the agent starts a successor, which no signal will reach.
            if is_request_slow and requests:
                wait_for_exit(agents)
            for request in requests:
                self._write_and_check(request, requests)
        service.wait_until_stopped()
        with self._occupy_one(survivor) as (request,):
            self._checker.write(request)

    def crash(self):
        self._site.kill_all()
        self._start_resized()
        self._start_tasks()

    def reload(self):
        """Send `SIGHUP` during a slow request."""
        with self._occupy() as requests:
            self._server.master.send_signal(signal.SIGHUP)
            # uvicorn replaces one worker at a time, so a slow request can delay all new workers.
            if self._setup.server == "uvicorn":
                self._checker.write(self._keep_one(requests))
            else:
                self._overlap(requests)
                self._size = self._server.configured_workers
        wait_for_exit([request.process for request in requests])

    def _overlap(self, old_requests):
        """Write in an old and in a new worker, while the other old workers exit."""
        with self._occupy(1) as (new,):
            slow = self._keep_one(old_requests)
            self._write_and_check(new, [slow])
            self._write_and_check(slow, [new])

    def replace(self):
        """Start a second server while the first one finishes its requests."""
        old = self._server.master
        with self._occupy() as requests:
            old.terminate()
            self._start_resized()
            self._overlap(requests)
        wait_for_exit([old])

    def upgrade(self):
        """Have gunicorn start a new master with `SIGUSR2`, and stop the old master."""
        old = self._server.master
        with self._occupy() as requests:
            old.send_signal(signal.SIGUSR2)
            with self._occupy(1) as (new,):
                self._server.master = new.process.parent()
            old.terminate()
            self._overlap(requests)
        wait_for_exit([old])
        self._size = self._server.configured_workers

    def resize(self):
        """Add or remove a worker with `SIGTTIN` or `SIGTTOU`."""
        is_growing = self._size <= self._random.randrange(MIN_WORKERS, MAX_WORKERS)
        with self._occupy() as requests:
            self._server.master.send_signal(signal.SIGTTIN if is_growing else signal.SIGTTOU)
            self._checker.write(self._keep_one(requests))
        self._size += 1 if is_growing else -1
        if not is_growing:
            wait_until(lambda: any(has_exited(r.process) for r in requests), "a worker exits")

    def recycle(self):
        """Send requests until every worker has reached its limit."""
        for _ in range(self._setup.max_requests):
            with self._occupy() as requests:
                self._checker.write(self._random.choice(requests))

    def kill_worker(self):
        with self._occupy() as requests:
            victim = self._random.choice(requests)
            self._checker.write(victim)
            kill(victim.process)

    def kill_agent(self):
        """Kill the oldest agent. A job may have left a second agent running."""
        kill(min(self._site.host.agents(), key=lambda agent: agent.create_time()))

    def pause(self):
        """Freeze a worker while the other workers and a new process read."""
        with self._occupy() as requests:
            victim, *others = self._random.sample(requests, len(requests))
            freeze(victim.process)
            with self._site.run_command() as command:
                for request in (command, *others):
                    self._checker.check_data(request)
                victim.process.resume()
                self._checker.check_data(victim)

    def run_command(self):
        with self._site.run_command() as command:
            self._checker.check_data(command)
            self._checker.write(command)

    def _run_job(self):
        """Run a command in another working directory than that of the site."""
        return self._site.run_command(self._random.choice(JOB_DIRECTORIES))

    def run_job(self):
        """Read, write and delete in a job beside the running site."""
        with self._run_job() as job, self._occupy(1) as (worker,):
            self._checker.check_data(job)
            self._write_and_check(job, [job, worker])
            self._write_and_check(worker, [job])
            self._checker.write(job)

    def run_job_first(self):
        """Start the site while a job runs, so that the job starts the first agent."""
        self.stop()
        with self._run_job() as job:
            self._write_and_check(job, [job])
            self.start()
            with self._occupy(1) as (worker,):
                self._write_and_check(worker, [job])
            self._checker.write(job)

    def run_pool(self):
        """Terminate a pool in a command, and write from a pool of a worker."""
        method = self._random.choice(START_METHODS)
        with self._site.run_command() as command, self._occupy(1) as (worker,):
            command.call("run_idle_pool", method)
            # The workers of Celery are daemons, which cannot have children.
            parent = command if self._setup.server == "celery" else worker
            amounts = [100, 200, 400]
            parent.call("increment_in_pool", method, amounts)
            self._checker.record_increment(sum(amounts))


def run_server_history(seed, operations=()):
    """Run the history `seed`, or only `operations` in its setup, and return the violations."""
    random = Random(seed)
    setup = Setup.draw(seed, random)
    drawn = random.choices(setup.list_operations(), k=STEPS)
    operations = operations or drawn
    print(f"--server-history {seed} --operations {' '.join(operations)}\n  {setup}", flush=True)
    directory = Path(tempfile.mkdtemp(prefix="soak-"))
    failures = []
    began = time.monotonic()
    with closing(Site(directory, setup)) as site:
        history = History(site, setup, random)
        for step, name in enumerate(["start", *operations]):
            with site.log.open("a") as log:
                print(time.strftime("%F %T"), f"STEP {step}: {name}", file=log)
            try:
                getattr(history, name)()
                history.check()
            except Exception as error:  # noqa: BLE001  # an unexpected error is a finding too
                failures.append(f"step {step} ({name}): {error!r}")
                (directory / "traceback").write_text(traceback.format_exc())
                break
        failures += ERROR_LINE_PATTERN.findall(remove_allowed_errors(site.log.read_text()))
    outcome = f"FAILED, logs in {directory}" if failures else "passed"
    print(f"  {outcome} after {time.monotonic() - began:.0f} s", flush=True)
    if not failures:
        shutil.rmtree(directory)
    return [f"server history {seed}: {failure}" for failure in failures]


def run_server_histories(first_seed, seconds):
    """Start histories with consecutive seeds for `seconds` seconds, and return the violations."""
    deadline = time.monotonic() + seconds
    seeds = count(first_seed)
    findings = []
    while time.monotonic() < deadline:
        findings += run_server_history(next(seeds))
    return findings
