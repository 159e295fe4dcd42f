"""Payloads of several vectors, as a coordinator receives and averages them."""

import torch

from disttrain.compression import QSGD, Cast, Int8, LowBit, ScaledSign, TopK
from disttrain.compression.means.codecs import VectorRun
from disttrain.hub.averaging.coordinator_mean import PayloadAverager, codec_spec_for
from disttrain.hub.protocol.messages import CodecSpec

SIZES = [700, 700, 1, 3000, 700]
COMPRESSORS = [ScaledSign(), LowBit(bits=2), Int8(), QSGD(bits=8), TopK(ratio=0.1), Cast(dtype="fp16")]


def as_bytes(x):
    return x.contiguous().view(torch.uint8).numpy().tobytes()


def encoded(compressor, x, work=None):
    parts = [compressor.encode(part, torch.tensor(1)) for part in x.split(SIZES)]
    return as_bytes(torch.cat(parts)) + (b"" if work is None else as_bytes(torch.tensor([work], dtype=torch.float64)))


def decoded(compressor, payload):
    lengths = [compressor.payload_bytes(size) for size in SIZES]
    parts = torch.frombuffer(bytearray(payload), dtype=torch.uint8)[: sum(lengths)].split(lengths)
    return torch.cat([compressor.decode(part, size) for part, size in zip(parts, SIZES, strict=True)])


def averager_for(compressor, has_work=False):
    recipe = codec_spec_for(compressor, [VectorRun(1, size) for size in SIZES], torch.float32).model_copy(
        update={"has_work": has_work}
    )
    return PayloadAverager(CodecSpec.decode(recipe.encode())), recipe
