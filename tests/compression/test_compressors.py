"""All built-in compressors pass ``check_compressor``. The other tests hold what the contract does not ask of a user's."""

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import Cast, Int8, RowColumn, ScaledSign, TopK, Variance
from disttrain.compression.checks import properties
from disttrain.compression.checks.inputs import TrialInput
from disttrain.testing import check_compressor
from tests.compression.vectors import (
    COMPRESSORS,
    KINDS,
    RANDOM,
    SEEDS,
    SPARSE,
    decoded,
    gaussian,
    keys,
    magnitudes_of,
    rows,
    shapes_for,
)

every = pytest.mark.parametrize("compressor", COMPRESSORS.values(), ids=COMPRESSORS)
few = settings(max_examples=6)


@every
def test_it_keeps_the_contract(compressor):
    check_compressor(compressor, examples=6, shapes=shapes_for(compressor), magnitudes=magnitudes_of(compressor))


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
def test_row_column_keeps_the_contract(bits):
    check_compressor(RowColumn(bits=bits), examples=6)


@every
def test_rows_of_a_column_major_matrix(compressor):
    x = gaussian(50, 3, dtype=torch.float32)
    assert torch.equal(compressor.encode(x.T, keys(3)), compressor.encode(x.T.contiguous(), keys(3)))


@every
def test_a_hundred_thousand_entries(compressor):
    d = 100_003  # in the last block some are missing; whole blocks are among the small ones above
    x = gaussian(1, d, dtype=torch.float32)
    assert compressor.encode(x, keys(1)).shape == (1, compressor.payload_bytes(d))
    assert 1 <= compressor.payload_bytes(d) <= 1 + 8 * d
    if not compressor.is_random:
        properties.bound(compressor, TrialInput((d,), *magnitudes_of(compressor), rows=1))


@pytest.mark.parametrize("compressor", RANDOM.values(), ids=RANDOM)
def test_a_key_names_the_draw(compressor):
    x = gaussian(1, 200, dtype=torch.float32).expand(3, -1)
    same, other = keys(1, seed=1), keys(1, seed=2)
    first, second, third = decoded_with(compressor, x, torch.cat([same, same, other]))
    assert torch.equal(first, second)
    assert not torch.equal(first, third)


def decoded_with(compressor, x, each):
    return compressor.decode(compressor.encode(x, each), x.shape[-1])


@pytest.mark.parametrize("compressor", RANDOM.values(), ids=RANDOM)
def test_a_compressor_that_draws_needs_keys(compressor):
    with pytest.raises(ValueError, match="draws: give it keys, int64 and one for each vector"):
        compressor.encode(torch.ones(1, 20))


@pytest.mark.parametrize("name", ["fp16", "top_k fp16"])
def test_what_float16_cannot_hold_is_not_finite(name):
    x = torch.full((2, 10), 1.0)
    x[0, 3] = 70_000.0
    y = decoded(COMPRESSORS[name], x)
    assert y[0].isnan().all()
    assert y[1].isfinite().all()


def test_unbiased_rand_k_scales_in_float32():
    """In float16, five times 60,000 is infinite, and five times 1 + 2⁻¹⁰ is not a number of it."""
    x = torch.tensor([60_000.0, 1 + 2.0**-10, 1 + 2.0**-10, 60_000.0, 1.0], dtype=torch.float16)
    y = decoded(COMPRESSORS["rand_k unbiased"], x.expand(20, -1))
    assert set(y.unique().tolist()) == {0.0, 5.0, 5 * (1 + 2.0**-10), 300_000.0}


@every
@few
@given(exponent=st.integers(-8, 8), d=st.sampled_from([1, 17, 97, 600]), seed=SEEDS)
def test_a_power_of_two_passes_through_bit_by_bit(compressor, exponent, d, seed):
    x = of_moderate_size(d, seed)
    assert torch.equal(decoded(compressor, x * 2.0**exponent), decoded(compressor, x) * 2.0**exponent)


@every
@few
@given(d=st.sampled_from([1, 17, 97, 600]), seed=SEEDS)
def test_a_sign_passes_through(compressor, d, seed):
    x = of_moderate_size(d, seed)
    assert torch.equal(decoded(compressor, -x), -decoded(compressor, x))


def of_moderate_size(d, seed):
    """Magnitudes in [2⁻⁴, 2⁵), of which float16 loses nothing even after a factor of 2⁻⁸."""
    x = gaussian(2, d, seed=seed)
    return (x.sign() * (1 + x.abs().frac()) * 2.0 ** gaussian(2, d, seed=seed + 1).mul(2).round().clamp(-4, 4)).float()


def test_signs_beside_zeros_are_those_of_the_stronger_half():
    x = torch.tensor([0.0, -0.0, -3.0, 1.0, 2.0, 0.5])
    assert decoded(COMPRESSORS["sign"], x).tolist() == [0.0, 0.0, -2.5, 0.0, 2.5, 0.0]


@pytest.mark.parametrize(
    "name",  # low_bit's levels follow a block's length, which rounding shortens
    [name for name in COMPRESSORS if not name.startswith(("qsgd", "low_bit", *SPARSE))] + ["rand_k", "block_top_k sign"],
)
@few
@given(data=st.data())
def test_twice_is_once_but_for_rounding(name, data):
    compressor = COMPRESSORS[name]
    once = decoded(compressor, data.draw(rows(compressor, kinds=("gaussian", "heavy-tailed", "tied", "zero"))))
    torch.testing.assert_close(decoded(compressor, once), once, rtol=2e-6, atol=0)


@pytest.mark.parametrize(
    "name", [name for name in SPARSE if not {"int8", "qsgd", "2bit", "sign", "unbiased"} & set(name.split())]
)
@few
@given(data=st.data())
def test_a_sparsifier_is_a_projection(name, data):
    compressor = COMPRESSORS[name]
    once = decoded(compressor, data.draw(rows(compressor)))
    assert torch.equal(decoded(compressor, once), once)


@pytest.mark.parametrize("name", ["top_k fp32", "block_top_k 5 of 256", "rand_k"])
@few
@given(data=st.data())
def test_what_is_lost_is_orthogonal_to_what_is_kept(name, data):
    x = data.draw(rows(COMPRESSORS[name], dtypes=(torch.float32,)))
    y = decoded(COMPRESSORS[name], x).double()
    assert torch.equal(y * (y - x), torch.zeros_like(y))


@pytest.mark.parametrize("compressor", [TopK(ratio=0.3, values="fp32"), Cast(), ScaledSign(), Int8()], ids=str)
def test_reordered_entries_come_out_reordered(compressor):
    """Within one block; not of blocks, which are places."""
    x, order = gaussian(1, 200, dtype=torch.float32), torch.randperm(200, generator=torch.Generator().manual_seed(1))
    torch.testing.assert_close(decoded(compressor, x[:, order]), decoded(compressor, x)[:, order])


@every
@pytest.mark.parametrize(("n", "d"), [(5, 40), (67, 20)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_mean_over_senders_adds_them_in_their_order(compressor, n, d, dtype):
    x = gaussian(2, n, d, dtype=torch.float32)
    payloads = compressor.encode(x, keys(2, n))
    expected = torch.zeros(2, d, dtype=dtype)
    for sender in range(n):
        expected += compressor.decode(payloads[:, sender], d).to(dtype) * torch.tensor(1 / n, dtype=dtype)
    found = torch.zeros_like(expected)
    compressor.add_decoded_mean_(found, payloads)
    assert torch.equal(found, expected)


@every
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-12), (torch.float32, 1e-5)])
def test_what_was_decoded_and_what_is_left_is_what_was_put_in(compressor, dtype, tolerance):
    """Whether or not the compressor contracts: over few steps, nothing blows up."""
    total = torch.zeros(2, 97, dtype=dtype)
    error, out = torch.zeros_like(total), torch.zeros_like(total)
    for step in range(5):
        g = gaussian(2, 97, seed=step, dtype=dtype)
        total += g
        error += g
        payload = compressor.encode(error, keys(2, seed=step))
        compressor.add_decoded_(error, payload, -1.0)
        compressor.add_decoded_(out, payload)
    size = max(out.abs().max(), error.abs().max(), 1.0)
    assert (out + error - total).abs().max() <= tolerance * size


def test_these_are_unbiased_and_the_others_contractions():
    unbiased = {name for name, each in COMPRESSORS.items() if isinstance(each.bound(100), Variance)}
    assert unbiased == {"rand_k unbiased", "rand_k qsgd", "qsgd 2", "qsgd 4", "qsgd 8"}


def test_every_kind_of_vector_is_what_its_name_says():
    x = {kind: TrialInput((40,), *magnitudes_of(Int8()), kind, rows=1).vectors() for kind in KINDS}
    assert x["one-hot"].count_nonzero() == 1
    assert 10 < x["partly zero"].count_nonzero() < 30
    assert len(x["tied"].abs().unique()) < 6
    assert 0 < x["tiny"].abs().max() < torch.finfo(torch.float32).tiny
    assert x["huge"].square().isinf().any()
