"""The sentences in which ``auto`` and ``disttrain plan`` say what they have found."""

from disttrain.quantities import format_bit_rate, format_duration
from disttrain.strategies.auto.fitting import SECOND, RoundSettings

CURES = "longer steps (a larger batch), fewer trained parameters (LoRA), a longer run or a faster link would help"


def rounded_time(microseconds: float) -> str:
    return f"{microseconds / 1e3:.3g} ms" if microseconds < 999_500 else f"{microseconds / SECOND:,.1f} s"


def link_text(bits_per_second: float, latency_seconds: float) -> str:
    rate, latency = (float(f"{value:.3g}") for value in (bits_per_second, latency_seconds))
    written = f"{rate / 1e6:g}mbit" if 1e6 <= rate < 1e9 else format_bit_rate(rate)  # the shortest may be 9440kbit
    return f"{written}, latency {format_duration(latency)}"


def budget_text(bits_per_second: float, step_seconds: float, parameters: int) -> str:
    bits = bits_per_second * step_seconds / parameters
    return f"{f'{bits:.2g}' if bits < 10 else f'{bits:,.0f}'} bits for each parameter and step"


def decision_text(rounds: RoundSettings | None, fragments: int, refines: bool = True) -> str:
    """Names the settings with which ``thin_link`` does the same."""
    if rounds is None:
        return "gradients in every step, as ddp does with less memory"
    return f"thin_link period={rounds.period} fragments={fragments} delay={rounds.delay}" + " refines_steps=true" * refines
