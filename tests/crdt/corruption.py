"""A Hypothesis strategy that corrupts bytes, as a faulty disk or network would."""

from hypothesis import strategies as st


@st.composite
def mutated(draw: st.DrawFn, data: bytes) -> bytes:
    """Replace, delete, insert or bit-flip a few bytes of `data`."""
    corrupted = bytearray(data)
    for _ in range(draw(st.integers(1, 3))):
        offset, kind = draw(st.integers(0, len(corrupted))), draw(st.integers(0, 3))
        if kind == 0:
            corrupted[offset : offset + 1] = draw(st.binary(min_size=1, max_size=1))
        elif kind == 1:
            del corrupted[offset : offset + draw(st.integers(1, 4))]
        elif kind == 2:
            corrupted[offset:offset] = draw(st.binary(min_size=1, max_size=4))
        elif offset < len(corrupted):
            corrupted[offset] ^= 1 << draw(st.integers(0, 7))
    return bytes(corrupted)
