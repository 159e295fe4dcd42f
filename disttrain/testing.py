"""Tests a user's own compressor by the properties in `compression/checks/`, and joins their findings into one message."""

from collections.abc import Collection, Sequence
from math import prod

import torch

from disttrain.compression.base import Compressor, MissingMethod
from disttrain.compression.checks.convergence import convergence
from disttrain.compression.checks.inputs import SHAPES, Shape, TrialInput, drawn_inputs, fixed_inputs, usual_shape
from disttrain.compression.checks.properties import BASIC, PROPERTIES, Property, PropertyFailed
from disttrain.compression.means.reducers import Exchange
from disttrain.core.random import preserved_random_state

BY_NAME: dict[str, Property] = {each.__name__: each for each in (*PROPERTIES, convergence)}


def check_compressor(
    compressor: Compressor,
    *,
    examples: int = 50,
    shapes: Sequence[tuple[int, ...]] = SHAPES,
    magnitudes: tuple[float, float] = (1e-15, 1e15),
    skip: Collection[str] = (),
) -> None:
    """Tests a compressor against its contract, on the CPU. Every call draws the same inputs.

    Args:
        compressor: an instance with the settings to test. Its class need not be registered.
        examples: the inputs that hypothesis draws for each property, in addition to some fixed ones.
        shapes: the shapes of parameters to try. If you work in blocks, include sizes around a block's.
        magnitudes: the range that the compressor supports. Errors below the first number are forgiven, and no entry exceeds the
            second. If you send float16, pass ``(2**-25, 6e4)``.
        skip: properties to leave out, of ``size``, ``round_trip``, ``purity``, ``header``, ``non_finite``, ``zeros``,
            ``bound``, ``batches``, ``sums`` and ``convergence``.

    Raises:
        AssertionError: it names the properties that fail, each with a small input that shows it.

    Example::

        from disttrain.compression import compressors
        from disttrain.testing import check_compressor

        check_compressor(compressors["int8"](block=16), examples=5)
    """
    __tracebackhide__ = True  # pytest then shows the message without this function's source
    _check_arguments(compressor, examples, shapes, magnitudes, skip)
    failures = []
    with preserved_random_state(), torch.device("cpu"):
        for name, check in BY_NAME.items():
            if name in skip:
                continue
            try:
                if check is convergence:
                    _try(check, compressor, TrialInput(usual_shape(shapes), *magnitudes))
                else:
                    _search(check, compressor, examples, shapes, magnitudes)
            except PropertyFailed as failure:
                failures.append(failure)
                if check in BASIC:
                    break
    if failures:
        findings = "\n".join(map(str, failures))
        cause = next((each.__cause__ for each in failures if each.__cause__), None)
        raise AssertionError(f"the compressor {type(compressor).__name__} breaks its contract:\n{findings}") from cause


def _check_arguments(
    compressor: Compressor, examples: int, shapes: Sequence[Shape], magnitudes: tuple[float, float], skip: Collection[str]
) -> None:
    if not isinstance(compressor, Compressor):
        raise TypeError(f"check_compressor needs an instance of a Compressor, such as Mine(), got {compressor!r}")
    if isinstance(compressor, Exchange):
        raise TypeError(f"{compressor.name} is an exchange among workers, and has no payload to test")
    if examples < 1:
        raise ValueError(f"examples must be at least 1, got {examples}")
    if not all(isinstance(shape, Sequence) for shape in shapes) or not any(map(prod, shapes)):
        raise ValueError(f"shapes must be a list such as [(100,), (8, 16)], and one must have entries, got {shapes!r}")
    if not 0 <= magnitudes[0] < magnitudes[1]:
        raise ValueError(f"magnitudes must be the smallest and then the largest, such as (1e-15, 1e15), got {magnitudes!r}")
    if not set(skip) <= BY_NAME.keys():
        raise ValueError(f"skip must be a list of names among {', '.join(BY_NAME)}, got {skip!r}")


def _search(
    check: Property, compressor: Compressor, examples: int, shapes: Sequence[Shape], magnitudes: tuple[float, float]
) -> None:
    """Tries drawn inputs, which hypothesis shrinks if they fail, and then the fixed ones."""
    from hypothesis import HealthCheck, Phase, Verbosity, given, settings  # `checks/` has said if it is missing

    failures = []

    @settings(
        max_examples=examples,
        derandomize=True,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink),
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
        verbosity=Verbosity.quiet,
    )
    @given(drawn_inputs(shapes, *magnitudes))
    def try_drawn(case: TrialInput) -> None:
        try:
            _try(check, compressor, case)
        except PropertyFailed as failure:
            failures.append(failure)
            raise

    try:
        try_drawn()
    except Exception:  # if a failure does not repeat, hypothesis raises an error of its own
        if not failures:
            raise
    if failures:
        raise failures[-1]  # hypothesis tries the smallest failing input last
    for case in fixed_inputs(shapes, *magnitudes):
        _try(check, compressor, case)


def _try(check: Property, compressor: Compressor, case: TrialInput) -> None:
    """Tries one input. Any failure becomes a :class:`PropertyFailed` that names the property and the input."""
    try:
        fitted = compressor.for_shape(case.shape)
        check(fitted, case)
        if fitted is not compressor and len(case.shape) == 1:  # gossip and federated runs do not call for_shape()
            check(compressor, case)
    except MissingMethod as error:
        raise PropertyFailed(f"- {check.__name__}: {error}.") from None
    except PropertyFailed as failure:
        raise PropertyFailed(f"- {check.__name__}: {failure}.\n  Input: {case}") from None
    except Exception as error:
        raise PropertyFailed(f"- {check.__name__}: it raises {error!r}.\n  Input: {case}") from error
