"""The folder of a finished run, made without training."""

import torch

from disttrain.config import dump, load_config
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.weights import export_weights
from disttrain.tasks.data.base import ClassificationTask, TokenTask

MODELS = {
    "plm": "{name: plm, width: 32, layers: 2, heads: 2}",
    "gpt": "{name: gpt, width: 32, layers: 2, heads: 2, context: 64}",
    "gpt without biases": "{name: gpt, width: 32, layers: 2, heads: 2, context: 64, bias: false}",
    "huggingface": "{name: huggingface, config: {model_type: llama, hidden_size: 32, intermediate_size: 64, "
    "num_hidden_layers: 2, num_attention_heads: 2}}",
}


def make_run(folder, model="plm", data="{name: python_source}", vocabulary_size=256):
    """What a run leaves behind, with weights so large that every token and position counts; returns its model."""
    folder.mkdir()
    (folder / "given.yaml").write_text(f"model: {MODELS.get(model, model)}\ndata: {data}\n")
    config = load_config(folder / "given.yaml").config
    torch.manual_seed(0)
    task = ClassificationTask((1, 8, 8), 10) if "mlp" in model else TokenTask(vocabulary_size, 64)
    module = config.model.build(task)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.add_(0.3 * torch.randn_like(parameter))
    RunFolder(folder).config.write_text(dump(config))
    export_weights(module, RunFolder(folder).weights)
    return module.eval()
