"""Models."""

from disttrain.models.base import ImportedConfig, ModelConfig, models
from disttrain.models.classifiers import CnnConfig, MlpConfig
from disttrain.models.gpt import Gpt, GptConfig
from disttrain.models.huggingface import HuggingFaceConfig
from disttrain.models.lora import Lora
from disttrain.models.plm import Plm, PlmConfig

__all__ = [
    "CnnConfig",
    "Gpt",
    "GptConfig",
    "HuggingFaceConfig",
    "ImportedConfig",
    "Lora",
    "MlpConfig",
    "ModelConfig",
    "Plm",
    "PlmConfig",
    "models",
]
