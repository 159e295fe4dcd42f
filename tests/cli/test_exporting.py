"""``disttrain export``: transformers computes the same with an exported model as we do, and generates text with it."""

import re
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.cli import main
from disttrain.cli.model_card import facts_of, write_card
from disttrain.config import load_config
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.weights import export_weights
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.data.preparation import prepare
from disttrain.tasks.models import HuggingFaceConfig
from tests.cli.finished_run import MODELS, make_run
from tests.tasks.data.bpe import save_bpe
from tests.tasks.models.pretrained import follow_the_hint

transformers = pytest.importorskip("transformers")

PAGE = Path(__file__).parents[2] / "docs" / "results.md"
PROMPTS = ["def f", "import numpy as np\nx = ", "a"]


def command(*arguments):
    with pytest.raises(SystemExit) as ended:
        main([str(each) for each in arguments])
    return ended.value.code


def exported(folder):
    """The model and the tokenizer, as a user of transformers loads them."""
    assert command("export", folder) == 0
    load = transformers.AutoModelForCausalLM.from_pretrained
    return load(folder / "transformers"), transformers.AutoTokenizer.from_pretrained(folder / "transformers")


@pytest.mark.parametrize("model", MODELS)
@torch.no_grad()
def test_logits_are_the_same(tmp_path, model):
    ours = make_run(tmp_path / "run", model)
    theirs, _ = exported(tmp_path / "run")
    tokens = torch.randint(0, 256, (3, 64))
    torch.testing.assert_close(theirs(tokens).logits, ours(tokens), atol=2e-5, rtol=1e-5)


@pytest.fixture(scope="module", params=["plm", "gpt"])
def trio(request, tmp_path_factory):
    """Our model, the exported one, and its tokenizer."""
    folder = tmp_path_factory.mktemp("exported") / "run"
    return make_run(folder, request.param), *exported(folder)


@torch.no_grad()
def test_a_padded_batch_generates_what_our_model_does_for_each_prompt(trio):
    ours, theirs, tokenizer = trio
    batch = tokenizer(PROMPTS, return_tensors="pt", padding=True)
    assert batch.attention_mask[:, 0].tolist() == [0, 1, 0], "padding is on the left"
    generated = theirs.generate(**batch, max_new_tokens=30, do_sample=False, eos_token_id=None, pad_token_id=0)
    for prompt, row in zip(PROMPTS, generated, strict=True):
        tokens = list(prompt.encode())
        for _ in range(30):
            tokens.append(int(ours(torch.tensor([tokens]))[0, -1].argmax()))
        assert row[-len(tokens) :].tolist() == tokens


def test_each_new_token_is_computed_once(trio):
    _, theirs, tokenizer = trio
    widths = []
    hook = theirs.get_input_embeddings().register_forward_hook(lambda module, inputs, output: widths.append(inputs[0].shape[1]))
    theirs.generate(**tokenizer("import", return_tensors="pt"), max_new_tokens=20, do_sample=False, eos_token_id=None)
    hook.remove()
    assert widths == [6] + [1] * 19


def test_generation_ends_with_the_document(trio):
    _, theirs, tokenizer = trio
    assert theirs.generation_config.eos_token_id == tokenizer.eos_token_id == 0


@given(st.text().filter(lambda text: "<|endoftext|>" not in text))
def test_tokens_of_bytes_are_the_texts_bytes(trio, text):
    tokenizer = trio[2]
    assert tokenizer(text).input_ids == list(text.encode())
    assert tokenizer.decode(list(text.encode()), skip_special_tokens=True) == text.replace("\0", "")


def test_a_wrong_byte_spoils_only_itself(trio):
    assert trio[2].decode([65, 0xE2, 66]) == "A\ufffdB"


def test_prepared_data_hands_on_its_tokenizer(tmp_path):
    (tmp_path / "text.txt").write_text("Some words, and more words.")
    original = save_bpe(tmp_path / "its.json")
    prepare([str(tmp_path / "text.txt")], tmp_path / "tokens", lambda: False, str(tmp_path / "its.json"))
    (tmp_path / "its.json").unlink()
    make_run(
        tmp_path / "run", data=f"{{name: prepared, folders: [{tmp_path / 'tokens'}]}}", vocabulary_size=original.get_vocab_size()
    )
    model, tokenizer = exported(tmp_path / "run")
    assert tokenizer("more words").input_ids == original.encode("more words").ids
    assert model.config.eos_token_id == tokenizer.eos_token_id == original.token_to_id("<|endoftext|>")


def test_settings_beside_a_tokenizer_are_kept(tmp_path):
    fast = transformers.PreTrainedTokenizerFast(tokenizer_object=save_bpe(tmp_path / "raw.json", "<end>"), eos_token="<end>")
    fast.chat_template = "{{ messages[0].content }}"
    fast.save_pretrained(tmp_path / "its")
    make_run(
        tmp_path / "run", data=f"{{name: text, paths: [{tmp_path}], tokenizer: {tmp_path / 'its'}}}", vocabulary_size=len(fast)
    )
    model, tokenizer = exported(tmp_path / "run")
    assert (tokenizer.eos_token, tokenizer.chat_template) == ("<end>", fast.chat_template)
    assert model.config.eos_token_id == fast.eos_token_id


def test_without_the_tokenizer_the_model_is_exported_and_the_reason_said(tmp_path, capsys):
    make_run(tmp_path / "run", data=f"{{name: text, paths: [{tmp_path}], tokenizer: {tmp_path / 'lost.json'}}}")
    assert command("export", tmp_path / "run" / "model.safetensors", "--output", tmp_path / "out") == 0
    assert "without tokenizer" in capsys.readouterr().out
    transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")


@torch.no_grad()
def test_an_exported_model_trains_on_here_and_is_exported_again(tmp_path):
    tokens = torch.arange(64)[None]
    first = make_run(tmp_path / "run")
    exported(tmp_path / "run")
    path = str(tmp_path / "run" / "transformers")
    torch.testing.assert_close(
        HuggingFaceConfig(path=path).build(TokenTask(256, 64))(tokens), first(tokens), atol=2e-5, rtol=1e-5
    )
    second = make_run(tmp_path / "again", f"{{name: huggingface, path: {path}}}")
    theirs, _ = exported(tmp_path / "again")
    torch.testing.assert_close(theirs(tokens).logits, second(tokens), atol=2e-5, rtol=1e-5)


def test_the_example_of_the_page_runs(tmp_path, monkeypatch, capsys):
    (tmp_path / "runs").mkdir()
    make_run(tmp_path / "runs" / "quickstart")
    exported(tmp_path / "runs" / "quickstart")
    monkeypatch.chdir(tmp_path)
    exec(re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0], {})
    assert "def __init__(self" in capsys.readouterr().out


def test_what_transformers_has_no_layout_for_is_refused(tmp_path, capsys):
    make_run(tmp_path / "mlp", "{name: mlp}", "{name: digits}")
    assert command("export", tmp_path / "mlp") == 2
    assert "no counterpart of model.name=mlp" in capsys.readouterr().err
    make_run(tmp_path / "script")
    export_weights(torch.nn.Linear(2, 2), RunFolder(tmp_path / "script").weights)
    assert command("export", tmp_path / "script") == 2
    assert "is no weight of the model that config.yaml describes" in capsys.readouterr().err
    assert command("export", tmp_path) == 2
    assert "is not a run's folder" in capsys.readouterr().err
    assert not list(tmp_path.rglob("transformers"))


def test_the_last_lines_are_code_that_lets_the_model_write(tmp_path, capsys):
    make_run(tmp_path / 'a "run"')
    assert command("export", tmp_path / 'a "run"') == 0
    assert follow_the_hint(capsys)["write"].model.config.model_type == "deepseek_v2"


def two_steps(trainer):
    before = trainer.model.get_input_embeddings().weight.detach().clone()
    trainer.train()
    after = trainer.model.get_input_embeddings().weight
    assert trainer.state.global_step == 2
    assert after.isfinite().all()
    assert not torch.equal(before, after)


@pytest.mark.slow
def test_trl_trains_an_exported_model(trio, tmp_path):
    """By preferences, then by rewards: GRPO generates from prompts that are padded on the left."""
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer

    model, tokenizer = deepcopy(trio[1]), trio[2]
    pairs = Dataset.from_list([{"prompt": prompt, "chosen": "(x)", "rejected": "]"} for prompt in PROMPTS * 4])
    common = {"max_steps": 2, "use_cpu": True, "bf16": False, "report_to": [], "save_strategy": "no", "learning_rate": 1e-3}
    settings = DPOConfig(str(tmp_path), **common)
    two_steps(DPOTrainer(model, args=settings, train_dataset=pairs, processing_class=tokenizer))

    def reward(completions, **_):
        return [float(len(set(each))) for each in completions]

    settings = GRPOConfig(str(tmp_path), num_generations=4, max_completion_length=8, **common)
    two_steps(GRPOTrainer(model, reward, settings, pairs.select_columns(["prompt"]), processing_class=tokenizer))


def test_the_card_describes_the_run_and_has_no_path_of_this_machine(tmp_path):
    make_run(tmp_path / "run", "gpt")
    RunFolder(tmp_path / "run").summary.write_text('{"steps": 1200, "workers": 2, "validation_loss": 1.5, "tokens": "many"}')
    assert command("export", tmp_path / "run") == 0
    card = (tmp_path / "run/transformers/README.md").read_text()
    for row in ("| steps | 1,200 |", "| workers | 2 |", "| validation loss | 1.5000 |", "| strategy | ddp |"):
        assert row in card
    assert not any(word in card for word in ("base_model", "many", str(tmp_path)))


def test_the_card_says_that_only_adapters_were_trained(tmp_path):
    model = "{name: huggingface, path: a/b, lora: {rank: 4, whole: [norm]}}"
    (tmp_path / "run.yaml").write_text(f"model: {model}\ndata: {{name: text, paths: [a]}}")
    facts = facts_of(load_config(tmp_path / "run.yaml").config, RunFolder(tmp_path), has_the_last_weights=False)
    assert facts["trained weights"] == "LoRA adapters of rank 4, norm"


def test_the_card_names_the_loss_of_pairs_and_the_stage_before(tmp_path):
    first = RunFolder(tmp_path / "sft")
    first.path.mkdir()
    first.config.write_text("objective: {name: next_token}")
    first.summary.write_text('{"steps": 1200}')
    (tmp_path / "run.yaml").write_text("objective: {name: preference, loss: {name: dpo, beta: 0.2}}")
    config = load_config(tmp_path / "run.yaml", [f"training.initial_weights={first.path}"]).config
    facts = facts_of(config, RunFolder(tmp_path), has_the_last_weights=False)
    assert facts["objective"] == "preference by dpo, beta 0.2"
    assert facts["began with"] == "the weights of a run with the objective next_token, after 1,200 steps"
    first.config.unlink()
    assert facts_of(config, RunFolder(tmp_path), has_the_last_weights=False)["began with"] == "the weights of an earlier training"


@pytest.mark.parametrize(("base", "named"), [("a/b", "a/b"), ("/home/me/model", None), ("local", None)])
def test_the_card_names_its_base_only_if_hugging_face_has_it(tmp_path, monkeypatch, base, named):
    from huggingface_hub import ModelCard

    monkeypatch.chdir(tmp_path)
    Path("local").mkdir()
    write_card(tmp_path, base, is_adapter=True, facts={"objective": "mine | <b>\n"})
    card = ModelCard.load(tmp_path / "README.md")
    assert (card.data.base_model, card.data.library_name) == (named, "peft")
    assert named or base not in card.content
    assert "| objective | mine \\| \\<b\\> |" in card.text
