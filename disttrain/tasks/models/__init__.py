"""Models."""

from disttrain.tasks.models.base import ImportedConfig, ModelConfig, models
from disttrain.tasks.models.classifiers import CnnConfig, MlpConfig
from disttrain.tasks.models.gpt import Gpt, GptConfig
from disttrain.tasks.models.huggingface import HuggingFaceConfig
from disttrain.tasks.models.lora import Lora
from disttrain.tasks.models.plm import Plm, PlmConfig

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
