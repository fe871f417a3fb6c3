"""Every value survives a GET and a PUT, and a user's own JSON stays what it is."""

import json

from hypothesis import given
from hypothesis import strategies as st

from coterie.node.data.json_values import from_json_object, to_json_value
from tests.agent.http.calling import assert_problem, http_request, request_value

keys = st.sampled_from(["base64", "float", "$coterie", "$$coterie", "base64:YQ==", "a", b"a"])
scalars = st.sampled_from([True, 1, "inf", "YQ==", b"a", float("inf")])
values = st.recursive(scalars, lambda items: st.lists(items) | st.dictionaries(keys, items))


@given(values)
def test_conversion_to_json_is_reversible(value):
    text = json.dumps(to_json_value(value), allow_nan=False)
    assert json.loads(text, object_hook=from_json_object) == value


def test_marked_form_is_decoded_and_an_unmarked_one_is_not(agent):
    for form in {"base64": "YQ==", "$coterie": True}, {"base64": "YQ=="}:
        request_value(agent, "PUT", "/v1/maps/forms/k", json.dumps({"data": form}))
        assert request_value(agent, "GET", "/v1/maps/forms/k") == {"data": form}


def test_client_cannot_store_bytes_that_a_cache_unpickles(agent):
    body = '{"base64": "YQ==", "$coterie": true}'
    assert_problem(http_request(agent, "PUT", "/v1/maps/cachelib/k", body), 403)
