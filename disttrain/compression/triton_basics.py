"""The decorator of our Triton kernels, and the function by which they turn an address into a pointer. It needs Triton."""

import inspect

import triton
import triton.language as tl


def kernel(function):
    """Compiles for the constants alone. Triton would also compile for lengths of 1 and multiples of 16, which nobody checked."""
    parameters = inspect.signature(function).parameters
    integers = [name for name, parameter in parameters.items() if isinstance(parameter.annotation, tl.dtype)]
    return triton.jit(function, do_not_specialize=integers)


@triton.jit
def pointer(address, DTYPE: tl.constexpr):
    return address.to(tl.int64).to(tl.pointer_type(DTYPE))
