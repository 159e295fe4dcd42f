"""The models, data and optimizers. All learn the source of Python's standard library, and see no sample twice."""

from pathlib import Path
from typing import NamedTuple

from simulations.shared import small_pythia
from simulations.shared.places import CONFIGS, ROOT
from simulations.shared.python_functions import functions, write_rows

TEMPLATE = ROOT / "disttrain" / "config" / "templates" / "files" / "finetune.yaml"
FUNCTIONS = ROOT / "runs" / "second_machine" / "functions.jsonl"


class Task(NamedTuple):
    title: str
    settings: tuple[str, ...]
    steps: int
    samples: int
    """Of a machine in a step."""
    validation_samples: int
    adamw_share: float = 1.0
    """The rate of the parameters that Muon and COSMOS leave to AdamW, as a share of theirs."""
    config: Path = CONFIGS / "quickstart.yaml"

    def prepare(self) -> None:
        if self.config == TEMPLATE and not FUNCTIONS.exists():
            FUNCTIONS.parent.mkdir(parents=True, exist_ok=True)
            write_rows(FUNCTIONS, dict(functions()).items())


def from_scratch(width: int) -> Task:
    settings = (f"model.width={width}", "model.layers=2", f"model.heads={width // 32}", "data.sequence_length=64")
    return Task("from scratch", settings, steps=2000, samples=4, validation_samples=1024, adamw_share=0.5)


def gpt(width: int, layers: int) -> Task:
    settings = (f"model={{name: gpt, width: {width}, layers: {layers}, heads: 4}}", "data.sequence_length=64")
    return Task("from scratch", (*settings, "schedule.warmup_ratio=0.1"), steps=300, samples=8, validation_samples=512)


TASKS = {
    "gpt128": gpt(128, 2),
    "gpt256": gpt(256, 7),
    "scratch": from_scratch(64),
    "scratch128": from_scratch(128),
    "scratch256": from_scratch(256),
    "short": from_scratch(64)._replace(steps=500),
    "all": Task("fine-tuning", small_pythia.settings(), steps=256, samples=8, validation_samples=768),
    "lora": Task("LoRA", small_pythia.settings(rank=8), steps=256, samples=8, validation_samples=768),
    "smollm": Task("SmolLM2", (f'data.paths=["{FUNCTIONS}"]',), steps=48, samples=2, validation_samples=96, config=TEMPLATE),
}
TASKS["brief"] = TASKS["all"]._replace(steps=64)
TOKENS = (256, 2_048, 16_384)
TASKS |= {f"tokens{each}": from_scratch(64)._replace(title=f"{each:,} tokens", steps=64, samples=each // 64) for each in TOKENS}
TASKS["smollm_all"] = TASKS["smollm"]._replace(
    title="SmolLM2, all weights", settings=(*TASKS["smollm"].settings, "model.lora=null")
)
OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon", "cosmos": "COSMOS"}


class Case(NamedTuple):
    task: str
    optimizer: str
    first_rate: float
    """Where the search for a learning rate begins."""
    tuned_on: str = ""
    """The task of half the width, if tuning this one would take too long."""

    @property
    def name(self) -> str:
        return f"{self.task}-{self.optimizer}"

    @property
    def title(self) -> str:
        return f"{TASKS[self.task].title}, {OPTIMIZERS[self.optimizer]}"

    def settings(self, lr: float) -> list[str]:
        task = TASKS[self.task]
        rest = f"adamw_lr={task.adamw_share * lr}"
        own = {"adamw": ["fused=true"], "muon": [rest], "cosmos": [rest, "rank=8"]}[self.optimizer]
        return [*task.settings, *(f"optimizer.{each}" for each in (f"name={self.optimizer}", f"lr={lr}", *own))]


CASES = (
    Case("all", "adamw", 1e-4),
    Case("all", "muon", 1e-4),
    Case("all", "cosmos", 1e-4),
    Case("lora", "adamw", 1e-3),
    Case("scratch", "adamw", 8e-3),
    Case("scratch", "muon", 8e-3),
    Case("scratch", "cosmos", 8e-3),
)
PICTURED = CASES[0]
GROWING = (CASES[4], Case("scratch128", "adamw", 4e-3), Case("scratch256", "adamw", 4e-3, tuned_on="scratch128"))
REAL = Case("smollm", "adamw", 8e-4)
OF_EIGHT = Case("short", "muon", 8e-3)
AT_DEFAULTS = {Case("short", "adamw", 8e-3): 4e-3, CASES[0]: 7e-5}
"""The cases of the table of all strategies, and the one learning rate that all of them get."""
FINE_TUNING_OF_EIGHT = Case("brief", "adamw", 2e-4)
BATCHES = tuple(Case(f"tokens{each}", name, rate) for name, rate in (("adamw", 8e-3), ("muon", 3.2e-2)) for each in TOKENS)
ALL_OF_A_REAL_MODEL = Case("smollm_all", "adamw", 2e-5)
"""It has the rate that the template advises for all weights."""
