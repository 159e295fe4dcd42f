"""The commands that read the folders of runs: ``merge``, ``evaluate``, ``export`` and ``report``."""

import re
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.validators import Number

from disttrain.cli.commands.options import Buffers, OptionalOutput, Overrides, Run, Step
from disttrain.core.import_path import preload
from disttrain.core.log import write_line


def merge(*runs: Run, output: OptionalOutput = None, step: Step | None = None, buffers: Buffers | None = None) -> None:
    """Merge saved models into their mean, and evaluate each of them and the mean on the run's validation data.

    Of one run, the live models of its workers are merged, as its newest checkpoint has them. Of several runs, their results are,
    each one's model.safetensors. Writes model.safetensors, merge.json and config.yaml. Computes on the CPU.

    Args:
        output: The folder to write. Default: RUN/merged of one run, else runs/merged.
        step: The step of one run's checkpoint. Default: the newest that is whole.
        buffers: What becomes of running statistics. Default: the run's strategy.buffers.
    """
    from disttrain.cli.merging import merge_runs

    merge_runs(runs, output, step, buffers)


def evaluate(
    run: Annotated[str, Parameter(name="RUN")],
    file: Annotated[str | None, Parameter(name="FILE")] = None,
    /,
    *overrides: Overrides,
    samples: Annotated[int | None, Parameter(validator=Number(gte=1))] = None,
    json: bool = False,
) -> None:
    """Print the loss of a trained model on some data, and that of the model before training. Writes nothing.

    Computes on a GPU if there is one, unless launch.device=cpu.

    Args:
        run: The folder of a run, or weights in it, such as best.safetensors. Or a Trainer's folder, or a language model's folder
            or name on Hugging Face.
        file: A file, folder or data set, which is read as the run's data were. Default: what the run has validated on.
        samples: Use at most so many, evenly spread. Default: all of FILE.
        json: Print one JSON object.
    """
    preload("disttrain.cli.evaluating")
    from disttrain.cli.evaluating import evaluate

    if file is not None and re.match(r"[a-z_][\w.]*=", file) and not Path(file).exists():
        overrides = (file, *overrides)
        file = None
    evaluate(run, file, overrides, samples, json)


def export(
    run: Annotated[Path, Parameter(name="RUN")], /, *, output: OptionalOutput = None, adapter: bool = False, plm: bool = False
) -> None:
    """Write a run's language model and its tokenizer as a folder that Hugging Face's transformers loads.

    AutoModelForCausalLM.from_pretrained takes the folder. It holds no code, and disttrain is not needed there. LoRA's
    adapters are merged into the weights, which are float32. The last lines say how to try the result.

    Args:
        run: The folder of a run, or weights in it, such as best.safetensors. Or a Trainer's folder, or one of its checkpoints.
        output: The folder to write. Default: RUN/transformers, RUN/adapter or RUN/plm.
        adapter: Write a LoRA run's adapter alone, for peft. It is small, and names its base.
        plm: Write a PLM in its published layout, for llama.cpp. Without it, a PLM becomes a DeepSeek-V2, for transformers.
    """
    from disttrain.cli.exporting import export_run

    export_run(run, output, adapter, plm)


def report(*runs: Run, output: OptionalOutput = None) -> None:
    """Write one HTML page about runs, side by side: their losses, where the time went, and what differs in their configs.

    The page opens offline. A run that still goes on is shown as far as it is.

    Args:
        output: The file to write. Default: RUN/report.html of one run, else runs/report.html.
    """
    from disttrain.recording.report import report_on

    write_line(str(report_on(runs, output)))
