"""Says for each block of the manual what runs it. The tables' keys are a page, and some words of a block in it."""

from pathlib import Path

from tests.manual import frames
from tests.manual.frames import in_ranks
from tests.manual.terminal import PROGRAMS, installs

TRAINERS = "training/integrations/test_examples.py::test_every_worker_ends_with_the_same_model"
STRATEGY = "strategies/test_your_own.py::test_the_pages_commands_end_with_the_same_weights"
ELSEWHERE = {
    # These tests read the block from its page.
    ("use_another_trainer.md", "disttrain.attach("): TRAINERS,
    ("write_your_own_strategy.md", "easgd"): STRATEGY,
    ("align_a_model.md", "DPOTrainer"): (
        "training/integrations/test_preference_losses.py::test_the_guides_trainer_learns_with_a_loss_that_trl_lacks"
    ),
    ("use_your_model_in_transformers.md", "from_pretrained"): "cli/test_exporting.py::test_the_example_of_the_page_runs",
    ("bring_your_own_data.md", '"tool_calls"'): "tasks/data/test_tool_calls.py::test_the_pages_row_is_learned",
    ("bring_your_own_data.md", '"parent_id"'): "tasks/data/test_trees.py::test_the_pages_messages_are_one_example",
    ("federated.md", "SignOfMean"): "training/simulation/test_federated.py::test_an_algorithm_of_the_users_own",
    ("back_up_and_move_a_hub.md", "tar -"): (
        "manual/test_backups.py::test_a_federated_run_outlives_the_hubs_disk_and_moves_with_its_folder"
    ),
    ("back_up_and_move_a_hub.md", "continue-run"): (
        "manual/test_backups.py::test_a_private_run_of_scripts_gets_a_new_log_on_another_hub"
    ),
    # These do the same in their own words.
    ("use_your_gpu.md", "doctor --gpu"): "cli/launch/test_selftest.py::test_all_checks_run_as_processes_on_the_cpu",
    (
        "tutorial.md",
        "is back",
    ): "cli/launch/test_across_the_internet.py::test_two_hosts_behind_nat_stay_one_run_through_short_faults",
    ("train_with_many_sites.md", "disttrain coordinate"): (
        "cli/launch/test_coordinator_behind_routers.py::test_a_coordinator_is_killed_and_started_again_and_the_run_ends_as_one"
    ),
    ("keep_a_run_private.md", "disttrain invite"): (
        "hub/private/test_processes.py::test_a_site_joins_late_and_the_coordinator_is_killed_and_started_again"
    ),
    ("README.md", "disttrain.attach("): TRAINERS,
    ("configs/plm/README.md", "run.py"): "training/test_plm_recipe.py::test_all_stages_run_once",
    ("launch_on_several_hosts.md", "ray_cluster"): "cli/launch/test_ray_cluster.py::test_ray_leads_to_torchruns_weights",
    ("train_federated.md", "--hub ADDRESS"): (
        "training/consortium/test_behind_nat.py::test_three_sites_tune_one_adapter_from_a_wheel_and_their_rows_stay_with_them"
    ),
    ("train_federated.md", "engine=ray"): (
        "federated/test_ray_engine.py::test_a_run_of_the_users_own_model_has_the_bits_of_one_process_and_resumes"
    ),
    (
        "start_from_a_pretrained_model.md",
        "PLM-Team",
    ): "tasks/models/test_published_plm.py::test_published_files_give_the_same_logits",
}

FRAMES = {
    ("tutorial.md", "disttrain join"): frames.two_hosts,
    ("tutorial.md", "pipeline("): frames.script,
    ("run_a_script_on_two_machines.md", "sent per worker"): frames.same_bytes_as_printed,
    ("align_a_model.md", '"rejected"'): frames.rows_like_this,
    ("choose_an_optimizer.md", "COSMOS("): in_ranks(None, frames.optimizer_alone),
    ("emulate_a_slow_network.md", "at: 10s"): frames.events,
    ("lose_a_worker.md", "disttrain hub"): frames.three_hosts,
    ("lose_a_worker.md", "trainer.train()"): in_ranks(None, frames.trainer_as_a_site),
    ("lose_a_worker.md", "exchange.should_stop"): in_ranks(None, frames.loop_as_a_site),
    ("train_a_large_model.md", "SFTTrainer("): frames.sharded_trainer,
    ("train_a_large_model.md", "torchrun"): frames.with_a_line,
    ("simulate.md", "--repeat"): frames.repeated,
    ("one_byte.md", "get_peft_model"): in_ranks(2, frames.adapters_by_one_byte),
    ("use_another_trainer.md", "exchange.state_dict()"): in_ranks(2, frames.saving_an_exchange),
    ("use_your_own_script.md", "MyModel()"): frames.script_with_the_readers_names,
    ("use_your_own_script.md", "run.evaluating()"): in_ranks(2, frames.validation_in_a_loop),
    ("write_your_own_strategy.md", "self.lane.start"): in_ranks(2, frames.exchange_in_the_background),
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
