"""The names that transformers, TRL, Axolotl and LLaMA-Factory have for our settings, for the message about an unknown key."""

OTHER_TOOLS_FILE = "or keep this file and its tool, and put `disttrain attach` before that tool's command"
OURS = {
    "model.path, with model.name=huggingface": ("model_name", "model_id", "pretrained_model_name_or_path"),
    f"model.path, with model.name=huggingface; {OTHER_TOOLS_FILE}": ("base_model", "model_name_or_path"),
    "model.lora={rank: 16}": ("adapter", "use_peft", "finetuning_type"),
    "model.lora.rank": ("lora_r", "lora_rank", "r"),
    "model.lora.alpha": ("lora_alpha",),
    "model.lora.dropout": ("lora_dropout",),
    "model.lora.targets": ("lora_target", "lora_target_modules", "target_modules"),
    "model.lora.whole": ("lora_modules_to_save", "modules_to_save"),
    "model.lora.base_bits=4": ("load_in_4bit", "quantization_bit"),
    "model.gradient_checkpointing": ("gradient_checkpointing", "activation_checkpointing"),
    "data.paths": ("dataset", "datasets", "dataset_name", "data_files", "train_file"),
    "data.sequence_length": ("max_length", "max_seq_length", "sequence_len", "cutoff_len", "block_size"),
    "data.validation_ratio": ("val_set_size", "val_size", "test_size"),
    "optimizer.name": ("optim",),
    "optimizer.lr": ("learning_rate", "lr"),
    "optimizer.betas": ("adam_beta1", "adam_beta2"),
    "optimizer.eps": ("adam_epsilon",),
    "schedule.name": ("lr_scheduler", "lr_scheduler_type", "scheduler"),
    "schedule.warmup_ratio": ("warmup_steps",),
    "training.steps": ("steps", "max_steps"),
    "training.epochs": ("epochs", "num_train_epochs", "num_epochs", "max_epochs"),
    "training.batch_size, which counts the samples of all workers and all passes": (
        "per_device_train_batch_size",
        "micro_batch_size",
        "train_batch_size",
        "batch_size",
    ),
    "training.gradient_accumulation, which divides batch_size": ("gradient_accumulation_steps", "accumulate_grad_batches"),
    "training.clip_norm": ("max_grad_norm", "gradient_clip_val"),
    "training.precision": ("bf16", "fp16", "mixed_precision"),
    "training.sharding=fsdp": ("fsdp", "deepspeed"),
    "training.compile": ("torch_compile",),
    "training.validate_every": ("eval_steps",),
    "training.resume=auto": ("resume_from_checkpoint",),
    "checkpoint.every": ("save_steps",),
    "checkpoint.keep": ("save_total_limit",),
    "recording.log_every": ("logging_steps",),
    "recording.wandb.project, or recording.tensorboard": ("report_to", "wandb_project"),
    "run.directory": ("output_dir",),
    "run.name": ("run_name",),
}
"""Maps each of our settings, as the message words it, to its names in other tools."""
BY_USUAL_NAME = {name: ours for ours, names in OURS.items() for name in names}


def our_setting(name: str) -> str:
    """Returns the setting that another tool's key or option stands for, maybe with a remark. It is empty if none is known."""
    return BY_USUAL_NAME.get(name.lstrip("-").replace("-", "_"), "")
