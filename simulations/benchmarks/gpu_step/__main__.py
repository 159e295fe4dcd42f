"""Counts what the product's real step does on one GPU of a cluster, and models its time beside torch's. It needs no GPU.

    python -m simulations.benchmarks.gpu_step                      the first two tables
    python -m simulations.benchmarks.gpu_step times                the modelled steps, with their limit and torch's
    python -m simulations.benchmarks.gpu_step counts --hosts 8     launches, reads and bytes
    python -m simulations.benchmarks.gpu_step memory --gpus 1      the peak above DDP's, for Llama-1B
    python -m simulations.benchmarks.gpu_step reserved             reserved memory and communicators, beside torch's
    python -m simulations.benchmarks.gpu_step full-shard           quantized beside torch, for Llama-8B and 70B over all hosts
    python -m simulations.benchmarks.gpu_step zero                 quantized beside DeepSpeed, which must be on PYTHONPATH
    python -m simulations.benchmarks.gpu_step rounds               co2 and gossip for Llama-8B, at 10 Gbit/s
    python -m simulations.benchmarks.gpu_step pcie                 one host without NVLink, for Llama-1B
    python -m simulations.benchmarks.gpu_step models               quantized beside torch, for eight models in six clusters
    python -m simulations.benchmarks.gpu_step models --models resnet50 bert-base --cells 2x1@10 pcie@28
    python -m simulations.benchmarks.gpu_step optimizers           COSMOS beside Muon and AdamW, for Llama-1B on one host
    python -m simulations.benchmarks.gpu_step picture              draws quantized beside torch, for the README
    python -m simulations.benchmarks.gpu_step llama-8b --sharded --set delay=1 --links 10 --explain
    python -m simulations.benchmarks.gpu_step tiny --strategy co2 --sanitize
    python -m simulations.benchmarks.gpu_step times --commit HEAD~1

The method, and what is not modelled, stand in simulations/benchmarks/README.md.
"""

import argparse
import sys
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import yaml

from simulations.benchmarks.gpu_step import picture, tables
from simulations.benchmarks.gpu_step.cards import CARDS
from simulations.benchmarks.gpu_step.case import PLAIN_DDP, TORCH, TORCH_IN_HOSTS, TORCHS_MUON, Case
from simulations.benchmarks.gpu_step.cells import CELLS, Step, measure_cells
from simulations.benchmarks.gpu_step.client import LINKS, CaseFailed, measure, sanitize
from simulations.benchmarks.gpu_step.results import Result
from simulations.benchmarks.gpu_step.shapes import MODELS
from simulations.shared.architectures import ARCHITECTURES
from simulations.shared.places import RESULTS, ROOT
from tests.history import HistoryError, extract

TABLES = ("times", "counts", "memory", "reserved", "full-shard", "zero", "rounds", "pcie", "models", "optimizers")
PICTURE = RESULTS / "gpu_step.png"
TIMED = [("llama-1b", False), ("llama-8b", True)]
COUNTED = [("llama-1b", False), ("llama-8b", False), ("llama-8b", True), ("moe", False), ("moe", True), ("lora", False)]
"""The models of the two tables, and whether they are sharded."""
OVER_ALL_HOSTS = {"llama-8b": 2, "llama-70b": 4}
"""The models of the full shard's table, and their hosts."""
WEIGHED = [("quantized", {}), ("quantized", {"bits": 2}), ("econtrol", {}), ("quantized", {"bits": 2, "delay": 1})]
"""The strategies and settings of the table of memory."""
ON_PCIE = [(PLAIN_DDP, {}), (TORCH, {}), ("ddp_cast", {}), ("quantized", {}), ("quantized", {"bits": 2})]
"""Those of the table for one host without NVLink."""
OPTIMIZERS = ("adamw", TORCHS_MUON, "muon", "cosmos")
LINK_OF_ROUNDS = 10
CO2_AS_FITTED = {"keeps_progress": True, "fits_link": False, "long_rounds": "whole"}
"""The instrument has no clock by which ``co2`` could fit its period."""


def setting(text: str) -> tuple[str, Any]:
    name, sign, value = text.partition("=")
    if not sign:
        raise argparse.ArgumentTypeError(f"{text} has no value: write NAME=VALUE")
    try:
        return name, yaml.safe_load(value)
    except yaml.YAMLError:
        raise argparse.ArgumentTypeError(f"the value in {text} is no YAML: write one like {{name: row_column}}") from None


def new_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m simulations.benchmarks.gpu_step", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, settings = parser.add_argument, {"type": setting, "nargs": "+", "action": "extend", "metavar": "NAME=VALUE"}
    add("what", nargs="?", choices=[*TABLES, "picture", *MODELS], help="a table, the picture, or the model of a single case")
    add("--hosts", type=int, nargs="+", help="default: 2 and 8 for a table, but 2 and 64 for counts; 2 for reserved and all else")
    add("--gpus", type=int, default=8, help="in each host")
    add("--links", type=int, nargs="*", default=LINKS, choices=LINKS, help="in Gbit/s")
    add("--card", choices=CARDS, help="the GPU, with its usual bus; default: H100, but for pcie the cards without NVLink")
    add("--pcie", type=float, metavar="GB/S", help="nccl's bus bandwidth inside a host; default: the card's")
    add("--models", nargs="+", choices=MODELS, help="the rows of the table of models; default: the last eight")
    add("--cells", nargs="+", choices=CELLS, help="its columns: hosts x GPUs @ Gbit/s, or 8 GPUs on PCIe @ GB/s; default: all")
    add("--without-torch", action="store_true", help="leaves plain DDP and the bf16 hook out of that table")
    add("--sharded", action="store_true", help="shards a single case by FSDP inside each host")
    add("--full-shard", action="store_true", help="shards it over all hosts")
    add("--zero", type=int, choices=(1, 2, 3), help="shards it by this stage of DeepSpeed's ZeRO; default for the table: 2 and 3")
    add("--learning-rate", type=float, default=Case.learning_rate, help="in a full shard, it decides the bits of the weights")
    add("--zero-set", dest="zero_settings", default=[], help="settings of DeepSpeed's zero_optimization", **settings)
    add("--explain", action="store_true", help="lists where the launches and the time of a single case go")
    add("--sanitize", action="store_true", help="looks for races between the streams of a single case")
    add(
        "--strategy",
        help=f"a strategy's name, {TORCH} for torch alone in bf16, or {PLAIN_DDP}; default: econtrol, but quantized for "
        "models, full-shard and zero",
    )
    add("--set", dest="settings", default=[], help="the strategy's settings", **settings)
    add("--optimizer", default="adamw")
    add("--inside-adamw", action="store_true", help="lets that optimizer work inside the script's AdamW, as the command does")
    add("--optimizer-set", dest="optimizer_settings", default=[], help="the optimizer's settings", **settings)
    add("--micro-batches", type=int, default=1)
    add("--scaler", action="store_true", help="gives the loop a GradScaler")
    add("--clips", action="store_true", help="lets the loop clip its gradients")
    add("--kernels", action="store_true", help="codes with the fused kernels of a host that has Triton; default: in plain torch")
    add("--find-unused-parameters", action="store_true")
    add("--bucket-cap-mb", type=float, help="of the script's DDP")
    add("--product-builds-ddp", action="store_true", help="as under a config; by default the script builds it, and attaches")
    add("--without-driver", action="store_true", help="only hooks the strategy into backward, as comm_hook does")
    add(
        "--launch-order",
        action=argparse.BooleanOptionalAction,
        help="NCCL_LAUNCH_ORDER_IMPLICIT; default: as that variable says",
    )
    add("--steps", type=int, help="the steps to train, of which the last is reported")
    product = parser.add_mutually_exclusive_group()
    product.add_argument("--checkout", type=Path, default=ROOT, help="a folder whose package is measured in place of this one")
    product.add_argument("--commit", help="the same for a commit")
    return parser


def case_of(options: argparse.Namespace, model: str, sharded: bool, hosts: int) -> Case:
    given = {field.name: getattr(options, field.name, None) for field in fields(Case)}
    given |= {"settings": dict(options.settings), "optimizer_settings": dict(options.optimizer_settings)}
    given |= {"zero_settings": dict(options.zero_settings), "full_shard": options.full_shard or bool(options.zero)}
    given["card"] = options.card or Case.card
    given["strategy"] = options.strategy or ("quantized" if options.what in ("models", "full-shard", "zero") else Case.strategy)
    if sharded and options.what not in MODELS:  # these are for a table's whole models
        given |= {"bucket_cap_mb": None, "product_builds_ddp": False}
    return Case(**(given | {"model": model, "sharded": sharded, "hosts": hosts}))


def measured(case: Case, links: Iterable[int], checkout: Path) -> Result:
    name = f"{tables.name_of(case)}, {case.hosts} hosts, {case.optimizer}, {case.strategy} {dict(case.settings) or ''}".strip()
    print(f"{name} …", file=sys.stderr)
    result = measure(case, links, checkout)
    warn_unless_steady(name, result)
    return result


def warn_unless_steady(name: str, result: Result) -> None:
    if not result.is_steady and result.case.period == 1:  # the round before the last has had nothing to land
        print(f"{name}: the last two steps differ in their launches, and only the last is shown: try --steps", file=sys.stderr)


def output(options: argparse.Namespace, checkout: Path) -> Iterator[str]:
    if options.what in MODELS:
        for hosts in options.hosts or [2]:
            is_sharded = options.sharded or options.full_shard or bool(options.zero)
            result = measured(case_of(options, options.what, is_sharded, hosts), options.links, checkout)
            yield from tables.summary(result)
            yield from tables.explanation(result) if options.explain else ()
            if options.sanitize:
                yield tables.races_table(sanitize(result.case, checkout=checkout))
    if options.what in (None, "times"):
        cases = [case_of(options, *model, hosts) for model in TIMED for hosts in options.hosts or [2, 8]]
        yield tables.times_table([tuple(measured(each, options.links, checkout) for each in compared(case)) for case in cases])
    if options.what in (None, "counts"):
        cases = [case_of(options, *model, hosts) for model in COUNTED for hosts in options.hosts or [2, 64]]
        yield tables.counts_table([measured(case, (), checkout) for case in cases])
    if options.what == "memory":
        cases = [case_of(options, "llama-1b", False, hosts) for hosts in options.hosts or [2, 8]]
        yield tables.memory_table([[measured(each, (), checkout) for each in weighed(case)] for case in cases])
    if options.what == "reserved":
        cases = [case_of(options, *model, hosts) for model in TIMED for hosts in options.hosts or [2]]
        yield tables.reserved_table([with_baselines(case, options.links, checkout) for case in cases])
    if options.what == "full-shard":
        clusters = [(model, hosts) for model, usual in OVER_ALL_HOSTS.items() for hosts in options.hosts or [usual]]
        cases = [replace(case_of(options, model, True, hosts), full_shard=True) for model, hosts in clusters]
        yield tables.full_shard_table([beside_torchs_full_shard(case, options.links, checkout) for case in cases])
    if options.what == "zero":
        clusters = [case_of(options, "llama-8b", True, hosts) for hosts in options.hosts or [2]]
        stages = [options.zero] if options.zero else [2, 3]
        cases = [replace(case, full_shard=True, zero=stage) for case in clusters for stage in stages]
        yield tables.zero_table([beside_torch(case, options.links, checkout) for case in cases])
    if options.what == "rounds":
        rows = [
            in_rounds(case_of(options, "llama-8b", sharded, 1), options.hosts or [2, 8], checkout) for sharded in (False, True)
        ]
        yield tables.rounds_table([row for each in rows for row in each])
    if options.what == "pcie":
        yield tables.pcie_table(list(on_pcie(case_of(options, "llama-1b", False, 1), options.card, checkout)))
    if options.what == "models":
        yield tables.models_table([list(in_cells(options, model, checkout)) for model in options.models or ARCHITECTURES])
    if options.what == "optimizers":
        case = replace(torch_alone(case_of(options, "llama-1b", False, 1)), strategy=PLAIN_DDP)
        yield tables.optimizers_table([measured(replace(case, optimizer=name), LINKS[:1], checkout) for name in OPTIMIZERS])
    if options.what == "picture":
        cases = [case_of(options, *model, hosts) for model in TIMED for hosts in options.hosts or [2]]
        picture.draw([pictured(case, options.links, checkout) for case in cases]).savefig(PICTURE, dpi=110)
        yield f"wrote {PICTURE}"


def in_cells(options: argparse.Namespace, model: str, checkout: Path) -> Iterator[dict[str, Step]]:
    """Yields a model's steps under plain DDP, under the bf16 hook, and under the strategy."""
    ours = case_of(options, model, False, Case.hosts)
    baselines = [] if options.without_torch else [replace(torch_alone(ours), strategy=PLAIN_DDP), torch_alone(ours)]
    for case in (*baselines, ours):
        print(f"{model}, {case.strategy} …", file=sys.stderr)
        steps = measure_cells(case, options.cells or CELLS, checkout)
        for cell, step in steps.items():
            warn_unless_steady(f"{model}, {case.strategy}, {cell}", step.result)
        yield steps


def pictured(case: Case, links: Iterable[int], checkout: Path) -> tuple[Result, Result]:
    """Returns the results of ``quantized`` and of torch alone."""
    ours = replace(case, strategy="quantized", settings={})
    return measured(ours, links, checkout), measured(torch_alone(case), links, checkout)


def with_baselines(case: Case, links: Iterable[int], checkout: Path) -> tuple[Result, Result, Result | None]:
    """Returns the results of the case, of torch alone in bf16, and of plain DDP unless the model is sharded."""
    ours = measured(case, links, checkout)
    by_torch = measured(torch_alone(case), links, checkout)
    return ours, by_torch, None if case.sharded else measured(replace(by_torch.case, strategy=PLAIN_DDP), links, checkout)


def beside_torch(case: Case, links: Iterable[int], checkout: Path) -> tuple[Result, Result]:
    return measured(case, links, checkout), measured(torch_alone(case), links, checkout)


def beside_torchs_full_shard(case: Case, links: Iterable[int], checkout: Path) -> tuple[Result, Result, Result]:
    ours = measured(case, links, checkout)
    by_torch = measured(torch_alone(case), links, checkout)
    return ours, by_torch, measured(replace(by_torch.case, strategy=TORCH_IN_HOSTS), links, checkout)


def on_pcie(case: Case, card: str | None, checkout: Path) -> Iterator[list[Result]]:
    """Yields the results of each strategy, on that ``card`` or on each without NVLink. On one host, any link will do."""
    cards = [card] if card else [name for name, each in CARDS.items() if each.bus_bytes_per_second]
    if replace(case, card=cards[0]).bus is None:
        raise ValueError(f"the {card} has NVLink: give --pcie too, or take another card")
    for name, own in ON_PCIE:
        yield [measured(replace(case, strategy=name, settings=own, card=each), LINKS[:1], checkout) for each in cards]


def in_rounds(case: Case, hosts: Iterable[int], checkout: Path) -> Iterator[tuple[Result, Result]]:
    """Yields ``gossip`` and ``co2`` beside a host alone. ``co2`` has the shortest period that the link allows, and the next."""
    alone = measured(replace(case, strategy="ddp"), [LINK_OF_ROUNDS], checkout)
    for number in hosts:
        gossip = replace(case, hosts=number, strategy="gossip", settings={"period": 4})
        co2 = replace(case, hosts=number, strategy="co2", settings=CO2_AS_FITTED)
        link_seconds = measured(co2, [LINK_OF_ROUNDS], checkout).times[LINK_OF_ROUNDS].link_seconds
        period = int(link_seconds / alone.times[LINK_OF_ROUNDS].step_seconds) + 1
        of_co2 = [replace(co2, settings=CO2_AS_FITTED | {"period": steps}) for steps in (period, period + 1)]
        for each in (*of_co2, gossip):
            yield measured(each, [LINK_OF_ROUNDS], checkout), alone


def weighed(case: Case) -> list[Case]:
    """Returns the case under DDP, and then under the strategies to compare with it, as a config would run them."""
    return [replace(case, strategy=name, settings=own, product_builds_ddp=True) for name, own in [("ddp", {}), *WEIGHED]]


def compared(case: Case) -> tuple[Case, Case, Case]:
    """Returns the case itself, the same with a delay, and torch alone."""
    return case, replace(case, settings={**case.settings, "delay": 1}), torch_alone(case)


def torch_alone(case: Case) -> Case:
    """Returns the case's baseline, which has nccl's default order."""
    return replace(case, strategy=TORCH, settings={}, product_builds_ddp=False, without_driver=False, launch_order=None)


def main() -> None:
    parser = new_parser()
    options = parser.parse_args()
    if options.what not in MODELS and (options.sharded or options.full_shard or options.explain or options.sanitize):
        parser.error("--sharded, --full-shard, --explain and --sanitize are for a single case: name its model, such as llama-1b")
    if options.what != "models" and (options.models or options.cells or options.without_torch):
        parser.error("--models, --cells and --without-torch are for the table of models: begin with the word models")
    if options.what == "models" and (options.hosts or options.pcie or options.gpus != Case.gpus or options.links != LINKS):
        parser.error("the table of models has its own clusters: give --cells in place of --hosts, --gpus, --links and --pcie")
    if options.what in ("picture", "reserved", "full-shard") and not options.links:
        parser.error(f"{options.what} needs at least one link: give --links a value, or leave it out")
    with tempfile.TemporaryDirectory() as scratch:
        try:
            checkout = extract(options.commit, Path(scratch, "checkout")) if options.commit else options.checkout
            for text in output(options, checkout):
                print(text, end="\n\n", flush=True)
        except (HistoryError, ValueError) as error:
            parser.error(str(error))
        except CaseFailed as error:
            sys.exit(str(error))


if __name__ == "__main__":
    main()
