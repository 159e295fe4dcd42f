"""Words a trial's findings: a block that anybody may see, and then the advice, which repeats the user's command."""

import shlex
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from disttrain.core.formatting import readable_bytes
from disttrain.programs.profiling.findings import SETTINGS, Contradiction, Findings

WIDTH = 100
RULE = "-" * WIDTH
LABELS = {
    "own": "the program's own",
    "16 bits": "16 bits (ddp_cast)",
    "4 bits": "4 bits (quantized)",
    "2 bits": "2 bits (quantized)",
    "none": "none (the limit)",
}
INSIDE_ONE_HOST = (
    "No strategy was timed, because the model is sharded inside one host. To compress on a slow bus, give `disttrain attach` the "
    "settings strategy.name=quantized strategy.group_size=1. Or shard less if memory allows, and look again:"
)
NO_LOSS = "No loss was measured. Fewer bits change the gradients a little, so compare the loss of a real run."


def block_lines(findings: Findings) -> list[str]:
    """Returns the lines that can be pasted into a bug report. They have no name of a host, a file or a parameter."""
    lines = [RULE, *_setting_lines(findings.setting), "", *_step_lines(findings), "", *_exchange_lines(findings), ""]
    for each in findings.contradictions:
        lines += textwrap.wrap(_contradiction(each, findings), WIDTH)
    if findings.cut_short:
        lines.append(f"Some turns were not timed, because {findings.cut_short}.")
    if findings.setting.get("weights"):
        lines += textwrap.wrap(_weights_line(**findings.setting["weights"]), WIDTH)
    return [*lines, NO_LOSS, RULE]


def _weights_line(learning_rates: Sequence[float], usual_bits: Mapping[str, float]) -> str:
    timed = " to ".join(dict.fromkeys(f"{rate:.2g}" for rate in (min(learning_rates), max(learning_rates))))
    usual = ", ".join(f"{bits:.2g} at {rate}" for rate, bits in usual_bits.items())
    return (f"The weights' changes were timed at a learning rate of {timed}. Their bits grow with the rate, so a warm-up is "
            f"faster than later steps. A large model in bfloat16 needs these bits for each weight: {usual}.")  # fmt: skip


def _setting_lines(setting: Mapping[str, Any]) -> list[str]:
    devices = ", ".join(f"{count} x {name}" for name, count in setting["devices"].items())
    hosts = "one host" if setting["hosts"] == 1 else f"{setting['hosts']} hosts"
    speed = f"{8 * setting['link_bytes_per_second'] / 1e6:,.0f} Mbit/s"
    model = f"{setting['trained_parameters']:,} trained parameters under {_library(setting)}"
    if setting["models"] > 1:
        model += f", in {setting['models']} models"
    if setting["own_hook"]:
        model += f", with {setting['own_hook']}"
    return [
        f"versions   {', '.join(f'{name} {version}' for name, version in setting['versions'].items())}",
        f"devices    {devices} on {hosts}, connected by {setting['backend']}",
        f"link       {speed} for each worker while all send, latency {_milliseconds(setting['latency_seconds'])}",
        f"model      {model}",
    ]


def _library(setting: Mapping[str, Any]) -> str:
    if setting.get("zero_stage") is not None:
        return f"DeepSpeed's ZeRO-{setting['zero_stage']}"
    return "FSDP2" if setting["is_sharded"] else "DDP"


def _step_lines(findings: Findings) -> list[str]:
    whole = sum(findings.step.values())
    passes = findings.setting["passes_in_a_step"]
    exchanges = f", with {passes} exchanges" if passes > 1 else ""
    lines = [f"A step takes {_milliseconds(whole)}{exchanges}:"]
    lines += [f"  {name:<16}{_milliseconds(each):>12}{each / whole:>7.0%}" for name, each in findings.step.items()]
    if not findings.has_data_loader:
        lines.append("The loop asks no DataLoader, so input is all that lies between the optimizer and the next forward pass.")
    if findings.sending_optimizers:
        names = " and ".join(findings.sending_optimizers)
        lines.append(f"The optimizer sends by itself: {names}.")
        step = _milliseconds(findings.optimizer_seconds)
        lines.append(f"Its step takes {step}. That counts as computing, and no strategy shortens it.")
    if findings.swapped_optimizer:
        fastest = min(each.step_seconds for name, each in findings.exchanges.items() if name != "none")
        lines.append(f"{findings.swapped_optimizer} adds {_milliseconds(findings.swap_seconds)} to the program's AdamW in every "
                     f"row below. That is {findings.swap_seconds / fastest:.0%} of the fastest step.")  # fmt: skip
    return lines


def _exchange_lines(findings: Findings) -> list[str]:
    own = findings.exchanges["own"].step_seconds
    lines = [f"{'exchange':<28}{'step':>12}{'spread of turns':>24}{'speed-up':>10}{'peak memory':>14}"]
    for name, each in findings.exchanges.items():
        memory = "unknown" if each.peak_bytes is None else readable_bytes(each.peak_bytes)
        spread = " to ".join(map(_milliseconds, each.spread_seconds)).replace(" ms to", " to")
        step = _milliseconds(each.step_seconds)
        lines.append(f"{LABELS[name]:<28}{step:>12}{spread:>24}{own / each.step_seconds:>10.2f}{memory:>14}")
    return lines


def _contradiction(kind: Contradiction, findings: Findings) -> str:
    if kind == "below the limit":
        return "The rows contradict each other: the limit has come out slower than a step with an exchange."
    if kind == "spread":
        return "The rows contradict each other: the turns of one exchange differ more than the exchanges do."
    return (f"The rows contradict the link: the network seems to take {_milliseconds(findings.step['network'])} of a step, whose "
            f"exchange needs an estimated {_milliseconds(findings.link_seconds)} on that link.")  # fmt: skip


def _milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:,.{0 if seconds >= 0.1 else 1}f} ms"


def advice_lines(findings: Findings, command: Sequence[str]) -> list[str]:
    """Returns one piece of advice, and the command to run next."""
    words = "disttrain profile" if findings.advised is None else f"disttrain attach {SETTINGS[findings.advised]}"
    if findings.cause == "none":
        keeping = "disttrain attach strategy.name=ddp " if findings.swapped_optimizer else ""
        return [*textwrap.wrap(_advice(findings), WIDTH), f"  {keeping}{shlex.join(command)}"]
    return [*textwrap.wrap(_advice(findings), WIDTH), f"  {words} {shlex.join(command)}"]


def _advice(findings: Findings) -> str:
    if findings.cause == "none":
        return "The network is not your problem, and neither is input or a slower worker. Keep your command:"
    if findings.cause == "unclear":
        return "These times allow no advice. Other load on the machines is the usual cause. Look again when they are quiet:"
    if findings.cause == "optimizer":
        return (f"The optimizer's step takes {findings.optimizer_seconds / sum(findings.step.values()):.0%} of a step, and sends "
                "by itself. If memory allows, use an optimizer that sends nothing. Then look again:")  # fmt: skip
    share = f"{findings.step[findings.cause] / sum(findings.step.values()):.0%} of a step"
    if findings.cause == "network":
        return f"The network takes {share}. {_advice_for_the_network(findings)}"
    if findings.cause == "input":
        fix = "Give the DataLoader more workers, or prepare the data ahead of time"
        if not findings.has_data_loader:
            fix = "Prepare batches or rollouts in the background, and log, evaluate and save less often"
        return f"Input takes {share}, and is your first problem. {fix}. Then look again:"
    return (f"Waiting for slower workers takes {share}, and is your first problem. Worker {findings.slowest_worker} is the "
            "slowest: see what else runs on its device, and give all workers equal batches. Then look again:")  # fmt: skip


def _advice_for_the_network(findings: Findings) -> str:
    if findings.advised is not None:
        speed = findings.exchanges["own"].step_seconds / findings.exchanges[findings.advised].step_seconds
        return f"With {findings.advised}, your program makes {speed:.2f} times as many steps:"
    if findings.setting["hosts"] == 1 and not findings.setting["takes_strategies"]:
        return INSIDE_ONE_HOST
    if findings.cut_short:
        return "Let the program train for 64 steps, so that all exchanges are timed:"
    if not findings.exchanges.keys() & SETTINGS.keys():
        return "No strategy was timed, for the reason above. Change that, and look again:"
    if findings.setting.get("zero_stage") is not None:
        return "Fewer bits gain too little here, because compressing takes time too. Use larger batches, and look again:"
    switch = "set_requires_all_reduce(False)" if findings.setting["is_sharded"] else "no_sync()"
    return (f"Fewer bits gain too little here, because compressing takes time too. Accumulate gradients over more passes, with "
            f"{switch} in all but the last, and look again:")  # fmt: skip
