"""CUDA's caching allocator, stated by its gaps: a request takes the smallest gap in its stream's segments that fits.

Torch merges free neighbours at once, so its cached blocks are exactly these gaps.
"""

from math import ceil

MIB = 2**20


class Allocator:
    def __init__(self):
        self.segments = []  # of (stream, is_small, start, end)
        self.taken = {}  # the end of each block that is in use, by its start

    def gaps(self, stream, is_small):
        for *pool, start, end in self.segments:
            if pool == [stream, is_small]:
                used = sorted(block for block in self.taken.items() if start <= block[0] < end)
                borders = [start, *(border for block in used for border in block), end]
                yield from ((last - first, first) for first, last in zip(borders[::2], borders[1::2], strict=True))

    def allocate(self, num_bytes, stream):
        """Returns the block's start."""
        size = 512 * ceil(num_bytes / 512)
        is_small = size <= MIB
        if not any(length >= size for length, _ in self.gaps(stream, is_small)):
            start = self.segments[-1][-1] if self.segments else 0
            length = 2 * MIB if is_small else 20 * MIB if size < 10 * MIB else 2 * MIB * ceil(size / (2 * MIB))
            self.segments.append((stream, is_small, start, start + length))
        length, start = min(gap for gap in self.gaps(stream, is_small) if gap[0] >= size)
        self.taken[start] = start + (size if is_small or length - size > MIB else length)
        return start

    def free(self, start):
        del self.taken[start]
