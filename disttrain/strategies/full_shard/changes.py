"""Sends the change of a process's weights to the other hosts, in the lossless code of `compression/exact/`.

A message turns the sender's old values into its new ones, so it never repairs a copy that has gone wrong. But it has a checksum
of the new values. Where any host finds that wrong, all send the piece whole.
"""

import torch
from torch import Tensor

from disttrain.compression.exact import code
from disttrain.strategies.full_shard.hosts import HostGroups
from disttrain.worlds.alignment import ALIGNED_BYTES

PIECE_BYTES = 2**27
"""The limit for a piece, over the rows of all hosts. It bounds the temporary memory for sending."""
WORD_BYTES = 4
WHOLE = -1
"""Stands for a message's size if the piece must travel whole."""


class Piece:
    """Some columns of a copy, for which each host sends one message. All processes must make the same calls.

    Call :meth:`measure`, :meth:`encode` and :meth:`send` in this order, in jobs of the lane ``hosts.across``.

    Args:
        rows: the values ``[H, n]`` that this host has of the processes with this local rank.
        is_filled: whether the rows have such values already.
    """

    def __init__(self, hosts: HostGroups, rows: Tensor, is_filled: bool) -> None:
        self._hosts = hosts
        self.rows = rows
        self.is_filled = is_filled
        self._has_failed: Tensor | None = None  # whether a checksum of the last messages was wrong
        self._table: Tensor | None = None
        self._message: Tensor | None = None
        self._sizes: list[int] = []  # of all hosts' messages, until these are sent

    @property
    def least_size(self) -> int:
        """The words of a message that changes nothing, and only has the checksum."""
        return code.least_size(self.rows[0])

    def measure(self, new: Tensor) -> Tensor:
        """Returns the words of this process's message as a scalar, or ``WHOLE``. The host does not read it."""
        if not self.is_filled:
            return new.new_full((), WHOLE, dtype=torch.int32)
        self._table, size = code.measure(self.rows[self._hosts.host], new)
        has_failed, self._has_failed = self._has_failed, None
        return size if has_failed is None else size.masked_fill(has_failed, WHOLE)

    def encode(self, new: Tensor | None, sizes: list[int]) -> None:
        """Takes all hosts' ``sizes``, from :func:`agreed_sizes`. ``new`` is needed only if this host's is not 0."""
        own = self.rows[self._hosts.host]
        size = sizes[self._hosts.host]
        self._sizes = sizes if any(sizes) else []
        if size:
            assert new is not None
            if size != WHOLE:
                assert self._table is not None
                self._message = code.encode(own, new, self._table, size)
            own.copy_(new)
        self._table = None

    @property
    def is_stale(self) -> bool:
        return bool(self._sizes)

    def send(self) -> None:
        """Brings the other hosts' rows up to date."""
        hosts = self._hosts
        sizes, self._sizes = self._sizes, []
        message, self._message = self._message, None
        if WHOLE in sizes:
            self.rows.copy_(hosts.across.gather(self.rows[None, hosts.host])[0])
            self.is_filled = True
        elif sizes:
            own = self.rows.new_empty(0, dtype=torch.int32) if message is None else message
            sizes[hosts.host] = 0
            received = hosts.across.swap_with_all(own, sizes)
            self._has_failed = code.decode_(self.rows, received, sizes).any() if any(sizes) else None


def piece_entries(num_hosts: int, dtype: torch.dtype) -> int:
    """Returns the length of a piece's rows."""
    return max(1, PIECE_BYTES // (num_hosts * dtype.itemsize))


def agreed_sizes(measured: Tensor, least: Tensor) -> Tensor:
    """Returns the sizes that travel, given those that all have ``measured [H, G, pieces]``, and the ``least [pieces]``."""
    multiple = ALIGNED_BYTES // WORD_BYTES
    aligned = (torch.maximum(measured, least) + multiple - 1) // multiple * multiple
    return aligned.masked_fill((measured == WHOLE).any(0), WHOLE)


def gather_whole(hosts: HostGroups, own: Tensor) -> Tensor:
    """Returns all hosts' ``own [n]`` as rows ``[H, n]``, where no copy is kept."""
    rows = own.new_empty(hosts.num_hosts, len(own))
    length = piece_entries(hosts.num_hosts, own.dtype)
    for columns, part in zip(rows.split(length, dim=1), own.split(length), strict=True):
        columns.copy_(hosts.across.gather(part[None])[0])
    return rows
