"""``check_compressor`` passes a correct compressor, and explains each planted fault."""

import importlib
import sys

import pytest
import torch

from disttrain.compression import PowerSGD, compressors
from disttrain.testing import BY_NAME, check_compressor
from tests.compression import own_compressors as own

FAULTS = [
    (own.WrongSize(), "size", r"payload_bytes\(1\) is 5, .* returns torch.uint8 \[1, 6\]"),
    (own.ReturnsTuple(), "size", "returns a tuple"),
    (own.OnlyMultiplesOfFive(), "size", "it raises RuntimeError"),
    (own.DecodesTooFew(), "round_trip", "must return floats of the input's shape"),
    (own.DividesByZero(), "round_trip", "division by zero"),
    (own.NoDecode(), "round_trip", "must define decode"),
    (own.WritesToInput(), "purity", "writes to its input"),
    *((own.DrawsGlobally(source=each), "purity", "global random generator") for each in ("torch", "numpy", "python")),
    (own.CountsCalls(), "purity", "another payload the second time"),
    (own.NoHeader(), "header", "first byte is its status byte"),
    (own.ConstantHeader(), "non_finite", "set to nan begins with 1"),
    (own.HidesNaN(), "non_finite", "must decode to NaN"),
    (own.NoCodeForZero(), "zeros", "exactly zero decodes to"),
    (own.Boasts(), "bound", "≤ 0.5 ‖x‖², but the error is"),
    (own.BoastsInTheMean(ratio=0.5), "bound", "≤ 0.4 ‖x‖², but the error is"),
    (own.Biased(ratio=0.5), "bound", r"promises E C\(x\) = x"),
    (own.BareBound(), "bound", "must be Contraction"),
    (own.NoBound(), "bound", "must define bound"),
    (own.OneScaleForAll(), "batches", "differently alone and in a batch"),
    (own.IgnoresScale(), "sums", r"add_decoded_\(out, payload, -1.0\) differs"),
    (own.CoarseScale(), "convergence", "does not solve a quadratic"),
]


def test_a_correct_compressor_passes_and_the_random_state_stays():
    before = torch.get_rng_state()
    check_compressor(own.Signs())
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(("compressor", "name", "words"), FAULTS, ids=[type(each[0]).__name__ for each in FAULTS])
def test_a_planted_fault_is_explained(compressor, name, words):
    with pytest.raises(AssertionError, match=f"- {name}: .*{words}"):
        check_compressor(compressor, examples=3)


@pytest.mark.parametrize("name", ["top_k", "block_top_k", "rand_k", "sign", "int8", "low_bit", "qsgd"])
def test_built_in_compressors_pass_at_their_defaults(name):
    check_compressor(compressors[name](), examples=1)


def test_every_property_has_a_planted_fault():
    assert {name for _, name, _ in FAULTS} == set(BY_NAME)


def test_several_faults_are_reported_together_with_their_inputs():
    class Three(own.ConstantHeader, own.NoCodeForZero, own.Boasts):
        pass

    with pytest.raises(AssertionError, match=r"- non_finite: .*\n  Input: .*\n- zeros: .*\n  Input: .*\n- bound: .*\n  Input"):
        check_compressor(Three(), examples=3)


def test_an_exception_of_the_compressor_keeps_its_traceback():
    with pytest.raises(AssertionError) as raised:
        check_compressor(own.OnlyMultiplesOfFive())
    assert isinstance(raised.value.__cause__, RuntimeError)


def test_known_limits_can_be_left_out():
    check_compressor(own.NoCodeForZero(), examples=3, skip=["zeros"])
    check_compressor(own.OnlyMultiplesOfFive(), examples=3, shapes=[(5,), (10, 3)])


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"compressor": own.Signs}, "needs an instance"),
        ({"compressor": PowerSGD()}, "has no payload"),
        ({"examples": 0}, "at least 1"),
        ({"shapes": (8, 16)}, "shapes must be a list"),
        ({"shapes": []}, "shapes must be a list"),
        ({"magnitudes": (1, 0)}, "the smallest and then the largest"),
        ({"skip": ["zero"]}, "names among size, round_trip"),
    ],
)
def test_bad_arguments_are_refused(arguments, words):
    with pytest.raises((TypeError, ValueError), match=words):
        check_compressor(**{"compressor": own.Signs()} | arguments)


def test_without_hypothesis_the_import_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "hypothesis", None)
    for name in [name for name in sys.modules if name.startswith(("disttrain.testing", "disttrain.compression.checks"))]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(ImportError, match=r"hypothesis is missing.*the extra `testing`.*pip install"):
        importlib.import_module("disttrain.testing")
