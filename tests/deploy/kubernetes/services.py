"""Stands in for cluster DNS and kube-proxy: a Service's name resolves to its ready endpoints."""

import socket
from collections import defaultdict

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from tests.deploy.kubernetes.control_plane import BRIDGE

DOMAIN = "default.svc.cluster.local"
RESOLV_CONF = f"nameserver {BRIDGE}\nsearch {DOMAIN}\noptions ndots:5\n"


class Services:
    """The endpoints that the EndpointSlice controller has published."""

    def __init__(self, plane):
        self.plane = plane
        self.endpoints = {}
        """The (host, port) pairs of each Service that has a ready endpoint."""

    def refresh(self):
        endpoints = defaultdict(list)
        for item in self.plane.get("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
            service = item["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in item["endpoints"] or ():
                if endpoint["conditions"]["ready"]:
                    endpoints[service].append((endpoint["addresses"][0], item["ports"][0]["port"]))
        self.endpoints = dict(endpoints)

    def urls(self, service):
        return [f"http://{host}:{port}" for host, port in self.endpoints.get(service, ())]

    def serve_dns(self):
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((BRIDGE, 53))
            while True:
                query, client = server.recvfrom(4096)
                server.sendto(self._respond(dns.message.from_wire(query)).to_wire(), client)

    def _respond(self, query):
        (question,) = query.question
        response = dns.message.make_response(query, recursion_available=True)
        service = str(question.name).removesuffix(f".{DOMAIN}.")
        hosts = [host for host, _ in self.endpoints.get(service, ())]
        if not hosts:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            response.answer.append(dns.rrset.from_text_list(question.name, 5, "IN", "A", hosts))
        return response
