"""The compressor with scales by row and column: its properties, and that its three ways to compute agree."""

import math
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import EF14, EF21, EF21SGDM, Cast, EControl, NoFeedback, RowColumn, vector_passes
from disttrain.compression.base import Recurrence
from disttrain.compression.means.codecs import VectorRun, compressor_of_mean
from disttrain.compression.row_column import in_torch, kernels
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.hub.averaging.coordinator_mean import PayloadAverager, can_average, codec_spec_for
from disttrain.worlds import StackedWorld
from disttrain.worlds.parts import Parts
from tests.compression.drive import compressed
from tests.compression.vectors import DTYPES, SEEDS, gaussian
from tests.fake_cuda import FakeCuda

BITS = st.sampled_from([1, 2, 3, 4])
SHAPES = st.sampled_from([(4, 33), (8, 300), (300, 8), (64, 64), (257, 40), (16, 3, 3, 3), (3, 20, 48), (5, 2), (2**16 + 3,)])
WAYS = pytest.mark.parametrize("way", ["kernels", "torch", "bfloat16"])
"""The last has a GPU's temporaries."""
RULES = [(Recurrence(0.9, 0.9), ["error"]), (Recurrence(), ["estimate"]), (Recurrence(0.5, 1.0), ["error", "estimate"])]


def pruned(x):
    return x * (gaussian(*x.shape, seed=99) > 0.5)


def with_empty_lines(x):
    x[..., ::3] = 0
    x[..., : x.shape[-1] // 3] = 0
    return x


KINDS = {
    "gaussian": lambda x: x,
    "heavy": lambda x: x**5,
    "equal": lambda x: torch.full_like(x, 0.7),
    "one-hot": lambda x: torch.zeros_like(x).index_fill_(-1, torch.tensor([x.shape[-1] // 2]), -3.0),
    "zeros": torch.zeros_like,
    "pruned": pruned,
    "empty lines": with_empty_lines,
    "small": lambda x: x * 1e-15,
    "large": lambda x: x * 1e15,
}


@contextmanager
def computed_by(way):
    if way == "kernels" and kernels.library() is None:
        pytest.skip("there is no C compiler")
    dtype = torch.bfloat16 if way == "bfloat16" else torch.float32
    with (
        patch.object(kernels, "LEAST_ENTRIES", 1 if way == "kernels" else math.inf),
        patch.object(in_torch, "dtype_of_temporaries", lambda _: dtype),
    ):
        yield


@st.composite
def cases(draw):
    """A compressor, and two vectors for it."""
    shape = draw(SHAPES)
    x = KINDS[draw(st.sampled_from(list(KINDS)))](gaussian(2, math.prod(shape), seed=draw(SEEDS)))
    return RowColumn(bits=draw(BITS)).for_shape(shape), x.float()


def decoded(compressor, x):
    return compressor.decode(compressor.encode(x), x.shape[-1])


@WAYS
@settings(max_examples=120)
@given(case=cases())
def test_it_has_its_declared_bytes_contracts_and_keeps_zeros(way, case):
    compressor, x = case
    with computed_by(way):
        payload = compressor.encode(x)
        y = compressor.decode(payload, x.shape[-1]).double()
    assert payload.shape == (2, compressor.payload_bytes(x.shape[-1]))
    assert not y[x == 0].any()
    assert ((y - x).square().sum(-1) <= (1 - compressor.bound(x.shape[-1]).delta) * x.double().square().sum(-1)).all()


@WAYS
@settings(max_examples=30)
@given(case=cases(), exponent=st.integers(-4, 4))
def test_a_vector_is_coded_alike_alone_among_others_and_at_any_power_of_two(way, case, exponent):
    compressor, x = case
    with computed_by(way):
        assert torch.equal(compressor.encode(x)[1], compressor.encode(x[1].clone()))
        assert torch.equal(compressor.encode(x.T.contiguous().T), compressor.encode(x))
        assert torch.equal(decoded(compressor, x * 2.0**exponent), decoded(compressor, x) * 2.0**exponent)


@settings(max_examples=60)
@given(case=cases(), weights=st.sampled_from([None, [0.3, 0.7]]))
def test_kernels_and_torch_decode_any_payload_to_the_same_bits(case, weights):
    compressor, x = case
    noise = torch.randint(256, (2, compressor.payload_bytes(x.shape[-1])), generator=torch.Generator().manual_seed(0))
    for payloads in (compressor.encode(x), noise.to(torch.uint8)):
        sums = {way: x[0].clone() for way in ("kernels", "torch", "bfloat16")}
        for way, out in sums.items():
            with computed_by(way):
                compressor.add_decoded_mean_(out, payloads, weights)
            torch.testing.assert_close(out, sums["kernels"], rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("kind", ["gaussian", "pruned", "empty lines"])
def test_kernels_and_torch_code_alike_but_for_entries_on_a_border(bits, kind):
    compressor, x, found = RowColumn(bits=bits).for_shape((300, 72)), KINDS[kind](gaussian(300 * 72)).float(), []
    for way in ("kernels", "torch"):
        with computed_by(way):
            found.append(decoded(compressor, x))
    assert (found[0] != found[1]).float().mean() < 0.01


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("kind", ["gaussian", "heavy", "pruned"])
def test_temporaries_in_bfloat16_lose_at_most_two_percent_more(bits, kind):
    compressor, x, lost = RowColumn(bits=bits).for_shape((300, 72)), KINDS[kind](gaussian(300 * 72)).float(), {}
    for way in ("torch", "bfloat16"):
        with computed_by(way):
            lost[way] = (decoded(compressor, x) - x).square().sum()
    assert lost["bfloat16"] < 1.02 * lost["torch"]


@WAYS
@pytest.mark.parametrize(("bits", "lost"), [(1, 0.37), (2, 0.125), (3, 0.04), (4, 0.013)])
def test_small_rows_and_columns_are_as_exact_as_large_ones(way, bits, lost):
    sizes = torch.logspace(-2, 0, 256)[:, None] * torch.logspace(0, -2, 512)
    unit = gaussian(256, 512).float()
    with computed_by(way):
        y = decoded(RowColumn(bits=bits).for_shape(sizes.shape), (unit * sizes).flatten()).view(sizes.shape)
    errors = (y / sizes - unit).square()
    assert max(errors[:32].mean(), errors[-32:].mean(), errors[:, :32].mean(), errors[:, -32:].mean()) < 1.15 * lost


@WAYS
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf, 1e30])
def test_an_entry_that_is_not_finite_or_whose_square_overflows_makes_only_its_vector_nan(way, bad):
    compressor, x = RowColumn().for_shape((300, 40)), gaussian(3, 12_000).float()
    x[1, -5] = bad
    with computed_by(way):
        y = decoded(compressor, x)
    assert y[1].isnan().all()
    assert y[[0, 2]].isfinite().all()


@WAYS
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("d", [0, 1, 255, 1000])
def test_vectors_without_a_shape_of_any_dtype_and_length(way, dtype, d):
    x = gaussian(2, d, dtype=dtype)
    with computed_by(way):
        assert (decoded(RowColumn(bits=4), x) - x).norm() <= 0.2 * x.double().norm()


@WAYS
@settings(max_examples=40)
@given(case=cases(), rule=st.sampled_from(RULES))
def test_the_fused_rule_is_the_plain_one(way, case, rule):
    (compressor, g), (recurrence, kinds) = case, rule
    old = {kind: g.roll(number + 1, 0) * 0.5 for number, kind in enumerate(kinds)}
    new = {kind: torch.full_like(g, math.nan) for kind in kinds}
    error, estimate = old.get("error", 0), old.get("estimate", 0)
    with computed_by(way):
        sent = compressor.decode(compressor.encode_with_feedback_(g, recurrence, old, new), g.shape[-1])
        assert (sent - decoded(compressor, g - estimate + recurrence.fed_back * error)).norm() <= 0.1 * sent.norm()
    expected = {"error": g - estimate + recurrence.kept * error - sent, "estimate": estimate + sent}
    for kind in kinds:
        torch.testing.assert_close(new[kind], expected[kind], rtol=1e-5, atol=1e-6 * float(g.abs().max()))


@WAYS
@pytest.mark.parametrize("shape", [(256, 40), (257, 40)], ids=["whole bands", "padded"])
@pytest.mark.parametrize(("rule", "kinds"), RULES)
def test_new_states_may_overwrite_the_old_ones_and_the_gradient_stays(way, shape, rule, kinds):
    compressor, g = RowColumn().for_shape(shape), gaussian(2, math.prod(shape)).float()
    old, new = ({kind: g.flip(-1) / (2 + number) for number, kind in enumerate(kinds)} for _ in range(2))
    given = g.clone()
    with computed_by(way):
        payload = compressor.encode_with_feedback_(given, rule, old, new)
        assert torch.equal(compressor.encode_with_feedback_(given, rule, old, old), payload)
    assert all(torch.equal(old[kind], new[kind]) for kind in kinds)
    assert torch.equal(given, g)


def test_pieces_change_nothing(monkeypatch):
    compressor, x = RowColumn(bits=3).for_shape((700, 24 * 3)), gaussian(2, 700 * 72).float()
    with computed_by("torch"):
        payload, y = compressor.encode(x), decoded(compressor, x)
        monkeypatch.setitem(vector_passes.CHUNK_ENTRIES, "cpu", 1)
        assert torch.equal(compressor.encode(x), payload)
        assert torch.equal(decoded(compressor, x), y)


def test_a_short_payload_is_an_error_and_no_read_beyond_its_end():
    x = torch.ones(2**14)
    with pytest.raises(RuntimeError, match="entries need"):
        RowColumn().add_decoded_(x, RowColumn().encode(x)[:100])


@pytest.mark.parametrize(
    ("shape", "most_bits"),
    [((2048, 2048), 2.08), ((50257, 2048), 2.08), ((8, 256, 2048), 2.08), ((512, 256, 3, 3), 2.08), ((16, 2048), 2.52),
     ((2048, 16), 2.57), ((8, 2048), 3.01), ((2048, 8), 2.57)],
)  # fmt: skip
def test_the_scales_cost_little(shape, most_bits):
    assert 2 < 8 * RowColumn().bytes_for(shape) / math.prod(shape) <= most_bits


@pytest.mark.parametrize("shape", [(), (2048,), (2, 2048), (0, 5)])
def test_what_is_too_thin_for_scales_goes_in_16_bits(shape):
    assert RowColumn().for_shape(shape) == Cast(dtype="bf16")


def test_a_wide_model_stays_below_2_3_bits_among_four_hosts_of_eight():
    shapes = [(6144, 2048), (2048, 2048), (8192, 2048), (2048, 8192), (2048,), (2048,)]
    parts = [Parts.of(Parts.of(shape, 8).shape, 4).shape for shape in shapes]
    assert 8 * 32 * sum(map(RowColumn().bytes_for, parts)) / sum(map(math.prod, shapes)) < 2.3


@given(shape=SHAPES, count=st.integers(1, 9))
def test_parts_are_equal_and_join_to_the_whole(shape, count):
    parts, x = Parts.of(shape, count), gaussian(2, math.prod(shape))
    assert parts.cut(x).shape == (2, count, math.prod(parts.shape))
    assert torch.equal(parts.join(parts.cut(x)), x)
    assert not parts.are_views or parts.cut(x).data_ptr() == x.data_ptr()


def begun(feedback, workers, shapes, device="cpu", **settings):
    sizes = [math.prod(shape) for shape in shapes]
    layout = Layout(tuple(ParameterSlice(f"p{n}", shape, sum(sizes[:n])) for n, shape in enumerate(shapes)), sum(sizes))
    strategy = compressed(RowColumn(), feedback, **settings)
    strategy.begin(torch.zeros(workers, layout.d, device=device), layout, StackedWorld(workers))
    return strategy


def mean_of(strategy, g):
    params = strategy.layout.params
    return torch.cat(strategy.reduce(params, [param.flat(g) for param in params]), dim=1)[0]


@pytest.mark.parametrize("settings", [{"reducer": "gather"}, {"reducer": "two_phase"}, {"group_size": 2}], ids=str)
@pytest.mark.parametrize("feedback", [EF14(), EF21(), EF21SGDM(eta=0.5), EControl(), NoFeedback()], ids=lambda each: each.name)
def test_under_every_rule_the_means_add_up_to_the_gradients(feedback, settings):
    strategy = begun(feedback, 4, [(64, 64), (64, 64), (8, 130), (70, 33), (50,)], **settings)
    g = gaussian(4, strategy.layout.d).float()
    mean = sum(mean_of(strategy, g) for _ in range(30)) / 30
    assert (mean - g.mean(0)).norm() < (0.5 if feedback.name == "none" else 0.06) * g.mean(0).norm()


@pytest.mark.parametrize("feedback", [EF14(decay=0.9), EF21(), EControl()], ids=lambda each: each.name)
def test_a_rule_declares_the_recurrence_that_its_plain_steps_follow(feedback):
    def states():
        strategy = begun(feedback, 2, [(64, 64)], reducer="gather")
        for step in range(2):
            mean_of(strategy, gaussian(2, strategy.layout.d, seed=step).float())
        return strategy.local

    fused = states()
    with patch.object(type(feedback), "recurrence", None):
        plain = states()
    assert plain
    for kind, expected in plain.items():
        assert (fused[kind] - expected).abs().median() < 1e-5  # a last bit may move a few entries to another level


def test_a_coordinator_averages_payloads_by_their_shapes():
    compressor, shapes = RowColumn(), [(64, 40), (50,)]
    x = [gaussian(3, math.prod(shape), seed=number).float() for number, shape in enumerate(shapes)]
    runs = [VectorRun(1, math.prod(shape), compressor.columns_for(shape)) for shape in shapes]
    shaped, spec = [compressor.for_shape(shape) for shape in shapes], codec_spec_for(compressor, runs, torch.float32)
    rows = torch.cat([each.encode(vectors) for each, vectors in zip(shaped, x, strict=True)], dim=1)
    assert can_average(spec, rows.shape[1])
    assert not can_average(spec.model_copy(update={"columns": (40,)}), rows.shape[1])
    mean, _ = PayloadAverager(spec).mean([row.numpy().tobytes() for row in rows])
    of_mean, expected = compressor_of_mean(compressor), decoded(shaped[0], x[0]).mean(0)
    found = of_mean.decode(torch.frombuffer(bytearray(mean), dtype=torch.uint8)[: of_mean.payload_bytes(2560)], 2560)
    assert (found - expected).norm() < 0.15 * expected.norm()


def test_on_a_gpu_the_host_never_waits_and_a_stack_takes_the_launches_of_one_matrix():
    compressor, launches = RowColumn().for_shape((256, 64)), []
    for count in (1, 6):
        with FakeCuda() as gpu:
            g, error, out = (gaussian(count, 256 * 64).float().cuda() for _ in range(3))
            gpu.kernels.clear()
            gpu.waits.clear()
            payload = compressor.encode_with_feedback_(g, Recurrence(0.9, 0.9), {"error": error}, {"error": error})
            compressor.add_decoded_mean_(out, payload[:, None].expand(-1, 2, -1))
        assert not gpu.waits
        launches.append(gpu.kernels.total())
    assert launches[1] <= launches[0] + 2 <= 100
