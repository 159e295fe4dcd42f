"""PLM's published files load into ``model.name=plm``, with any sizes that their ``config.json`` can name."""

import pytest
import torch
from pydantic import ValidationError

from disttrain.cli.exporting import export_run
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import leave_out_frozen
from disttrain.core.modules import train_only
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.models import PlmConfig
from tests.tasks.models.adapters import TOKENS, trained, write_run
from tests.tasks.models.published_plm import published as published

transformers = pytest.importorskip("transformers")

TASK = TokenTask(200, 16)
OURS = {"width": 18, "layers": 2, "heads": 3, "feedforward": 20, "kv_rank": 8, "nope_head": 10, "rope_head": 4, "value_head": 9}


def test_published_files_give_the_same_logits(published):
    path, logits = published
    module = PlmConfig(path=path).build(TASK)
    torch.testing.assert_close(module(TOKENS), logits, atol=2e-5, rtol=1e-5)
    by_settings = PlmConfig(**OURS, rope_base=50.0).build(TASK)
    by_settings.load_state_dict(module.state_dict())
    assert torch.equal(by_settings(TOKENS), module(TOKENS))


def test_a_partly_trained_plm_is_exported_whole_and_loads_again(published, tmp_path):
    config = PlmConfig(path=published[0])
    module = config.build(TASK)
    train_only(module, ["*norm*"])
    leave_out_frozen(module)
    folder = export_run(write_run(tmp_path / "run", config, trained(module)))
    theirs = transformers.AutoModelForCausalLM.from_pretrained(folder)
    torch.testing.assert_close(theirs(TOKENS).logits, module(TOKENS), atol=2e-5, rtol=1e-5)
    assert torch.equal(PlmConfig(path=str(folder)).build(TASK)(TOKENS), module(TOKENS))


def test_what_contradicts_the_files_is_refused(published, base):
    with pytest.raises(UserError, match=r"model\.kv_rank is 6, and 8 in"):
        PlmConfig(path=published[0], kv_rank=6).check()
    with pytest.raises(UserError, match=r"has no kv_lora_rank: use model\.name=huggingface"):
        PlmConfig(path=str(base)).check()


@pytest.mark.parametrize(
    ("sizes", "said"),
    [({"rope_head": 3}, "must be an even number, not 3"), ({"width": 18, "nope_head": 4}, "so kv_rank has no default")],
)
def test_inner_sizes_that_do_not_fit_are_refused(sizes, said):
    with pytest.raises(ValidationError, match=said):
        PlmConfig(**sizes)
