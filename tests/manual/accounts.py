"""Says for each block of the manual what runs it. The tables' keys are a page, and some words of a block in it."""

from pathlib import Path

from tests.manual import frames
from tests.manual.frames import in_ranks
from tests.manual.terminal import PROGRAMS, installs

TRAINERS = "integrations/test_examples.py::test_every_worker_ends_with_the_same_model"
STRATEGY = "strategies/test_your_own.py::test_the_pages_commands_end_with_the_same_weights"
EXTENSIONS = "manual/test_extend.py::test_simulated_and_real_workers_learn_the_same_weights"
ELSEWHERE = {
    # These tests read the block from its page.
    ("README.md", "disttrain profile"): "manual/test_readme.py::test_profile_and_attach_go_before_torchrun",
    ("compare.md", "emulate train.py"): "manual/test_readme.py::test_before_and_after_are_as_in_the_table",
    ("trainers.md", "disttrain.attach("): TRAINERS,
    ("algorithms.md", "def quantize("): "compression/test_formula.py::test_a_tile_decodes_to_the_numbers_of_the_formula",
    ("extend.md", "block_max"): EXTENSIONS,
    ("extend.md", "SignMomentum"): EXTENSIONS,
    ("extend.md", "sign_momentum"): EXTENSIONS,
    ("extend.md", "easgd"): STRATEGY,
    ("finetune.md", "DPOTrainer"): (
        "integrations/test_preference_losses.py::test_the_guides_trainer_learns_with_a_loss_that_trl_lacks"
    ),
    ("results.md", "from_pretrained"): "cli/test_exporting.py::test_the_example_of_the_page_runs",
    ("data.md", '"tool_calls"'): "tasks/data/test_tool_calls.py::test_the_pages_row_is_learned",
    ("data.md", '"parent_id"'): "tasks/data/test_trees.py::test_the_pages_messages_are_one_example",
    ("extend.md", "SignOfMean"): "training/federated/simulated/test_federated.py::test_an_algorithm_of_the_users_own",
    ("hub.md", "tar -"): ("manual/test_backups.py::test_a_federated_run_outlives_the_hubs_disk_and_moves_with_its_folder"),
    ("hub.md", "continue-run"): ("manual/test_backups.py::test_a_private_run_of_scripts_gets_a_new_log_on_another_hub"),
    # These do the same in their own words.
    ("gpus.md", "doctor --gpu"): "launch/test_selftest.py::test_all_checks_run_as_processes_on_the_cpu",
    ("hub.md", "disttrain coordinate"): (
        "launch/test_coordinator_behind_routers.py::test_a_coordinator_is_killed_and_started_again_and_the_run_ends_as_one"
    ),
    ("privacy.md", "disttrain invite"): (
        "hub/private/test_processes.py::test_a_site_joins_late_and_the_coordinator_is_killed_and_started_again"
    ),
    ("trainers.md", "disttrain attach"): "programs/test_attaching.py::test_two_sites_of_trls_command_line_meet_at_a_hub",
    ("own_program.md", "disttrain profile"): "programs/profiling/test_command.py::test_two_hosts_leave_their_folder_as_it_was",
    ("own_program.md", "CommHookState"): "integrations/test_comm_hook.py::test_the_hook_gives_the_weights_of_attach",
    ("configs/plm/README.md", "run.py"): "training/test_plm_recipe.py::test_all_stages_run_once",
    ("cluster.md", "ray_cluster"): "launch/test_ray_cluster.py::test_ray_leads_to_torchruns_weights",
    ("federated.md", "--hub ADDRESS"): (
        "training/federated/consortium/test_behind_nat.py::test_three_sites_tune_one_adapter_from_a_wheel_and_their_rows_stay_with_them"
    ),
}

FRAMES = {
    ("README.md", "exchange.finish()"): in_ranks(2, frames.loop_under_ddp),
    ("internet.md", "finetune.yaml --elastic"): frames.two_hosts,
    ("internet.md", "pipeline("): frames.script,
    ("finetune.md", '"rejected"'): frames.rows_like_this,
    ("strategies.md", "COSMOS("): in_ranks(None, frames.optimizer_alone),
    ("compare.md", "at: 10s"): frames.events,
    ("internet.md", "disttrain hub"): frames.three_hosts,
    ("internet.md", "trainer.train()"): in_ranks(None, frames.trainer_as_a_site),
    ("internet.md", "exchange.should_stop"): in_ranks(None, frames.loop_as_a_site),
    ("hybrid.md", "disttrain join"): frames.sharded_sites,
    ("hybrid.md", "SFTTrainer("): frames.sharded_trainer,
    ("hybrid.md", "torchrun"): frames.with_a_line,
    ("compare.md", "--repeat"): frames.repeated,
    ("algorithms.md", "get_peft_model"): in_ranks(2, frames.adapters_by_one_byte),
    ("trainers.md", "exchange.state_dict()"): in_ranks(2, frames.saving_an_exchange),
    ("own_loop.md", "MyModel()"): frames.script_with_the_readers_names,
    ("own_loop.md", "run.evaluating()"): in_ranks(2, frames.validation_in_a_loop),
    ("extend.md", "self.lane.start"): in_ranks(2, frames.exchange_in_the_background),
}


def save(terminal, block):
    Path(block.file).write_text(block.text)


def type_in(terminal, block):
    for words in block.commands:
        if not installs(words):
            terminal.run(words)


def way_to_run(block):
    """Returns the function that runs the block here, or None."""
    if block.is_marked or block.entry_in(ELSEWHERE):
        return None
    if frame := block.entry_in(FRAMES):
        return frame
    if block.file:
        return save
    if block.language == "yaml":
        return frames.sections
    if block.commands and all(words[0] in PROGRAMS or installs(words) for words in block.commands):
        return type_in
    return None
