"""Changes of weights for the exact code, and the properties that each of its back ends must have."""

import ctypes
import mmap
from unittest.mock import patch

import torch
from hypothesis import strategies as st

from disttrain.compression.exact import code, in_torch
from disttrain.compression.exact.layout import BLOCK
from tests.device import DEVICE, ON_A_GPU

DTYPES = [torch.bfloat16, torch.float16, torch.float32, torch.float64, torch.float8_e4m3fn, torch.uint8, torch.int16, torch.bool]
LENGTHS = st.integers(1, 70) | st.sampled_from([BLOCK - 1, BLOCK, BLOCK + 1]) | st.integers(1, 3 * BLOCK)


def any_bits(length, dtype, generator):
    return torch.randint(256, (length * dtype.itemsize,), dtype=torch.uint8, generator=generator).view(dtype)


def a_step(length, rate, dtype=torch.bfloat16, seed=0):
    """Weights with a median size of 0.012, before and after a step of about a quarter of the rate, as AdamW's are."""
    weights, update = torch.randn(2, length, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return (0.0178 * weights).to(dtype), (0.0178 * weights - 0.25 * rate * update).to(dtype)


@st.composite
def changes(draw):
    """A step, in which a share of the weights before or after it has any bits at all."""
    length, dtype, seed = draw(LENGTHS), draw(st.sampled_from(DTYPES)), draw(st.integers(0, 99))
    generator = torch.Generator().manual_seed(seed)
    old, new = a_step(length, draw(st.sampled_from([0, 1e-6, 2e-5, 3e-4, 1e-2])), dtype, seed)
    for vectors in ([old, new], [new]):
        is_any = torch.rand(length, generator=generator) < draw(st.sampled_from([0, 0.002, 0.05, 0.4, 1]))
        bits = bytes_of(any_bits(length, dtype, generator))
        for vector in vectors:
            bytes_of(vector)[is_any] = bits[is_any]
    return old, new


def bytes_of(vector):
    return vector.view(torch.uint8).view(-1, vector.element_size())


def are_equal(first, second):
    return torch.equal(bytes_of(first).cpu(), bytes_of(second).cpu())


def coded_by(backend):
    return patch.object(code, "backend_for", lambda *_: backend)


def message_for(old, new):
    table, size = code.measure(old, new)
    return code.encode(old, new, table, int(size))


def decoded(old, message):
    """Returns the result, and whether it has failed its checksum."""
    rows = old.view(torch.uint8).clone().view(old.dtype)[None]
    has_failed = code.decode_(rows, message, [len(message)])
    return rows[0], bool(has_failed)


def assert_restores_with_torchs_bytes(backend, old, new, device="cpu"):
    with coded_by(in_torch):
        expected = message_for(old, new)
    on_device = [each.view(torch.uint8).to(device).view(each.dtype) for each in (old, new)]
    with coded_by(backend):
        message = message_for(*on_device)
        result, has_failed = decoded(on_device[0], message)
    assert torch.equal(message.cpu(), expected)
    assert (are_equal(result, new), has_failed) == (True, False)
    assert (len(message) == 0) == are_equal(old, new)
    assert message.nbytes <= 1.002 * old.nbytes + 16


def damaged(message, data):
    """Returns a message that is cut short, or has a flipped bit, or other words in its table or anywhere."""
    message = message.clone()
    kind = data.draw(st.sampled_from(["cut", "bit", "table", "words"]))
    place = data.draw(st.integers(0, len(message) - 1))
    if kind == "cut":
        return message[: max(1, place)]
    if kind == "bit":
        message[place] ^= torch.tensor(1 << data.draw(st.integers(0, 31))).int()
    elif kind == "table":
        message[1] = data.draw(st.integers(-(2**31), 2**31 - 1) | st.integers(-1, len(message) + 1))
    else:
        message[place:] = any_bits(len(message) - place, torch.int32, torch.Generator().manual_seed(place))
    return message


def before_a_closed_page(message):
    """Returns a copy. Whoever reads or writes the word after it ends the process. A real GPU has no such page."""
    if ON_A_GPU:
        return message.to(DEVICE, copy=True)
    size = -(-message.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
    memory = torch.frombuffer(mmap.mmap(-1, size + mmap.PAGESIZE), dtype=torch.uint8)
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(memory.data_ptr() + size), ctypes.c_size_t(mmap.PAGESIZE), 0) == 0
    return memory[size - message.nbytes : size].view(message.dtype).copy_(message)


def assert_notices_damage(backend, old, new, data):
    """Only damage to the unused bits at a block's end may pass, and that leaves the right result."""
    message = message_for(old, new)
    if len(message):
        message = before_a_closed_page(damaged(message, data))
        with coded_by(backend):
            result, has_failed = decoded(old.view(torch.uint8).to(DEVICE).view(old.dtype), message)
        assert has_failed or are_equal(result, new)


def assert_stays_in_a_stale_measurement(backend):
    old, measured = (each.to(DEVICE) for each in a_step(2 * BLOCK, 2e-5))
    table, size = code.measure(old, measured)
    new = a_step(2 * BLOCK, 3e-4)[1].to(DEVICE)
    blank = code.blank_message
    with coded_by(backend), patch.object(code, "blank_message", lambda *sizes: before_a_closed_page(blank(*sizes))):
        message = code.encode(old, new, table, int(size))
    assert decoded(old, message)[1]
