"""Clients that write through a Service, and check that every pod has the acknowledged writes."""

import itertools
import threading

import httpx

from tests.deploy.kubernetes.kubelet import http, start_thread
from tests.waiting import until

WRITE_INTERVAL_SECONDS = 0.2


class Workload:
    """Writes to each ready endpoint of `service` in turn, while the context is open."""

    def __init__(self, services, service):
        self.services, self.service = services, service
        self.acknowledged, self.failed = [], []
        self._stopped = threading.Event()

    def __enter__(self):
        self._thread = start_thread(self._run)
        self.wait_for_writes()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self._thread.join()

    def _run(self):
        for number in itertools.count():
            if self._stopped.wait(WRITE_INTERVAL_SECONDS):
                return
            urls = self.services.urls(self.service)
            assert urls, f"{self.service} has no ready endpoint"
            try:
                self.write(urls[number % len(urls)], number)
            except httpx.HTTPError as error:
                print(f"write {number} failed: {error!r}", flush=True)
                self.failed.append(number)
            else:
                self.acknowledged.append(number)

    def wait_for_writes(self):
        goal = len(self.acknowledged) + 10
        until(lambda: len(self.acknowledged) >= goal, 120)

    def check(self):
        urls = self.services.urls(self.service)
        assert urls
        for url in urls:
            self.check_pod(url)


class AgentWorkload(Workload):
    """Writes to a map, a sharded map and a counter, and waits for only one agent's disk."""

    def __init__(self, services, token):
        super().__init__(services, "coterie-api")
        self.headers = {"Authorization": f"Bearer {token}"}

    def _request(self, method, url, body=None):
        return http.request(method, url, json=body, headers=self.headers).raise_for_status()

    def _read(self, url):
        return self._request("GET", url).json()["value"]

    def write(self, url, number):
        self._request("PUT", f"{url}/v1/sharded/carts/{number}", number)
        self._request("PUT", f"{url}/v1/maps/orders/{number}?acks=1", number)
        self._request("POST", f"{url}/v1/counters/sales?acks=1", {"increment": 1})

    def check_pod(self, url):
        orders = self._read(f"{url}/v1/maps/orders")
        for number in self.acknowledged:
            assert orders.get(str(number)) == number, f"{url} lost the order {number}"
            assert self._read(f"{url}/v1/sharded/carts/{number}") == number
        # A write that failed may still have been applied.
        surplus = self._read(f"{url}/v1/counters/sales") - len(self.acknowledged)
        assert 0 <= surplus <= len(self.failed), f"the counter of {url} is off by {surplus}"


class ShopWorkload(Workload):
    """Enables the feature flags of `examples/production.py`."""

    def __init__(self, services):
        super().__init__(services, "shop")

    def write(self, url, number):
        http.put(f"{url}/flags/{number}", json={"enabled": True}).raise_for_status()

    def check_pod(self, url):
        for number in self.acknowledged:
            flag = http.get(f"{url}/flags/{number}").json()
            assert flag == {"enabled": True}, f"{url} lost the flag {number}"
