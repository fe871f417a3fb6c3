"""Checks that the handwritten `.proto` file covers every data operation."""

import pytest

from coterie.agent.grpc.descriptors import services
from coterie.agent.grpc.values import v1
from coterie.agent.http.operations import DELETE, TYPES

PLAIN = {"flag": "enable", "register": "set", "mvregister": "set"}
"""The operation performed by each `Change` field that holds a plain value."""

OPERATIONS = [
    pytest.param(name, operation, id=f"{name}-{operation.name}")
    for name, data in TYPES.items()
    for operation in data.operations
]


@pytest.mark.parametrize(("name", "operation"), OPERATIONS)
def test_every_operation_has_rpc(name, operation):
    """An operation that has no RPC must declare the reason."""
    calls = services()["coterie.v1.Data"].methods_by_name
    if operation.name == "get":
        found = "Get" in calls and hasattr(v1, f"TYPE_{name.upper()}")
    elif operation.name == "shares":
        found = "shares" in v1.NamedValue.DESCRIPTOR.fields_by_name
    elif operation is DELETE:
        found = "Drop" in calls
    elif name in PLAIN:
        found = operation.name == PLAIN[name]
    else:
        change = v1.Change.DESCRIPTOR.fields_by_name[name].message_type
        found = operation.name in change.fields_by_name
        if "ttl" in operation.query:
            assert "ttl_seconds" in change.fields_by_name
    assert found != bool(operation.omitted_from.get("grpc"))
