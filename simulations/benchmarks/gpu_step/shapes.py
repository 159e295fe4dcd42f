"""The shapes of the models, as in their configs on Hugging Face, and the time for which a step of each computes."""

from dataclasses import dataclass, replace

from simulations.shared.architectures import ARCHITECTURES, Architecture


@dataclass(frozen=True)
class Shapes:
    """A decoder like Llama. With ``experts``, it is like OLMoE; with ``lora_rank``, only adapters of its blocks are trained."""

    step_seconds: float
    vocabulary: int
    width: int
    blocks: int
    key_width: int
    inner_width: int
    is_tied: bool = False
    experts: int = 0
    active_experts: int = 0
    lora_rank: int = 0


LLAMA_8B = Shapes(2.0, vocabulary=128256, width=4096, blocks=32, key_width=1024, inner_width=14336)
MODELS: dict[str, Shapes | Architecture] = {
    "llama-1b": Shapes(0.35, vocabulary=128256, width=2048, blocks=16, key_width=512, inner_width=8192, is_tied=True),
    "llama-8b": LLAMA_8B,
    "llama-70b": Shapes(17.6, vocabulary=128256, width=8192, blocks=80, key_width=1024, inner_width=28672),  # 8B's tokens
    "moe": Shapes(1.0, vocabulary=50304, width=2048, blocks=16, key_width=2048, inner_width=1024, experts=64, active_experts=8),
    "lora": replace(LLAMA_8B, lora_rank=16),
    "tiny": Shapes(0.2, vocabulary=2048, width=512, blocks=2, key_width=512, inner_width=1024),
    **ARCHITECTURES,
}
