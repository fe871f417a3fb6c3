"""No nested input crashes a thread whose stack has 1 MiB, as on Alpine Linux."""

import json
import subprocess
import sys

import pytest

from coterie.agent.http.requests.json_depth import MAX_JSON_DEPTH, decode_text

CACHE_PROGRAM = """
import sys, threading
from coterie.adapters.serialization import PlainData

def store_and_read():
    value = None
    for _ in range(int(sys.argv[1])):
        for _ in range(int(sys.argv[2])):
            value = [value]
        value = (value,)
    try:
        print(type(PlainData().unpack("", PlainData().pack("", value))).__name__)
    except TypeError as error:
        print(error)

threading.stack_size(2**20)
threading.Thread(target=store_and_read).start()
"""


@pytest.mark.parametrize(
    ("tuples", "lists_per_tuple", "output"),
    [
        (200, 0, "tuple"),
        (4, 400, "tuple"),
        (100, 16, "tuple"),
        (200, 9, "too deeply"),
        (3, 990, "too deeply"),
        (5000, 0, "too deeply"),
    ],
)
def test_nested_cache_value_is_read_or_refused(tuples, lists_per_tuple, output):
    command = [sys.executable, "-c", CACHE_PROGRAM, str(tuples), str(lists_per_tuple)]
    assert output in subprocess.check_output(command, text=True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("opening", ["[", '{"a]":', '["\\\\",', '["\\"]",'])
def test_deep_json_is_refused_before_it_is_parsed(opening, encoding):
    with pytest.raises(RecursionError, match="nested deeper"):
        decode_text((opening * (MAX_JSON_DEPTH + 1)).encode(encoding))


def test_brackets_in_strings_and_in_flat_json_do_not_count():
    text = json.dumps([["[{é\\", '"[' * 2000]] * 2000, ensure_ascii=False)
    assert decode_text(text.encode()) == text
