"""The private and undocumented names behind unmodified scripts, and behind `weft launch --recover`."""

from weft.internals.feature import Feature

UNMODIFIED_SCRIPTS = Feature(
    "Running an unmodified script",
    {
        "torch": "_foreach_copy_",
        "torch:Tensor": "_base",
        "torch._C": "_current_graph_task_id",
        "torch._C._distributed_c10d": "GradBucket PrefixStore Reducer TCPStore _create_work_from_future "
        "_register_comm_hook",
        "torch._C._distributed_c10d:Backend.Options": "_timeout",
        "torch._compile": "_disable_dynamo",
        "torch.autograd:Variable._execution_engine": "queue_callback",
        "torch.autograd.grad_mode": "_unsafe_preserve_version_counter",
        "torch.distributed:ProcessGroup": "_get_backend",
        "torch._C._distributed_c10d:Reducer": "_check_reducer_finalized _remove_autograd_hooks _reset_state "
        "_update_process_group prepare_for_backward",
        "torch.distributed.rendezvous": "_create_c10d_store",
        "torch.nn:Module": "_call_impl _parameters",
        "torch.nn.parallel:DistributedDataParallel": "_build_debug_param_to_name_mapping _build_params_for_reducer "
        "_comm_hooks _ddp_init_helper _delay_all_reduce_all_params _has_rebuilt_buckets _register_builtin_comm_hook "
        "_set_static_graph _static_graph_delay_allreduce_enqueued _update_process_group _use_python_reducer "
        "broadcast_buffers device_mesh is_multi_device_module named_module_buffers reducer require_backward_grad_sync "
        "skip_all_reduce_unused_params",
        "torch.utils._pytree": "tree_leaves tree_map_only",
        "torch.utils.data.dataloader": "_BaseDataLoaderIter",
        "torch.utils.data.dataloader:_BaseDataLoaderIter": "_next_index",
    },
    alternative="run the script with torchrun",
)

#: Not required from older versions, which may lack ``DistributedDataParallel.finalize_backward``.
MANUAL_FINALIZATION = Feature(
    UNMODIFIED_SCRIPTS.title,
    {"torch.nn.parallel:DistributedDataParallel": "_check_manual_backward_finalization_supported"},
    since="2.16",
    alternative=UNMODIFIED_SCRIPTS.alternative,
)

#: This is separate, because checking it imports torch.compile's modules.
LOCAL_MODELS = Feature(
    "Averaging the models of an unmodified script",
    {"torch._dynamo.eval_frame:OptimizedModule": "_orig_mod"},
    alternative="use --pattern allreduce",
)

WITHOUT_RECOVERY = "remove --recover, and use --restarts with the script's own checkpoints"

#: The lower bounds in pyproject.toml. --recover warns about an older version.
OLDEST_TESTED = {"transformers": "4.57", "peft": "0.18"}

TRAINER_RECOVERY = Feature(
    "--recover",
    {
        "transformers:Trainer": "_get_output_dir _issue_warnings_after_load _load_from_checkpoint "
        "_load_optimizer_and_scheduler _load_rng_state _save_checkpoint current_flos get_batch_samples "
        "is_deepspeed_enabled is_fsdp_enabled set_initial_training_values _globalstep_last_logged "
        "_maybe_log_save_evaluate",
        "transformers.trainer": "skip_first_batches",
        "transformers:TrainingArguments": "push_to_hub restore_callback_states_from_checkpoint save_on_each_node "
        "save_only_model save_strategy save_total_limit",
    },
    library="transformers",
    alternative=WITHOUT_RECOVERY,
)


#: This is never required, because a table without the name only looks like other tables.
TABLE_IDENTITY = Feature("Telling calls apart by their data", {"datasets:Dataset": "_fingerprint"}, library="datasets")


def lightning_recovery(package: str) -> Feature:
    """Return the names that --recover needs from ``package``, which is lightning.pytorch or pytorch_lightning."""
    return Feature(
        "--recover",
        {
            f"{package}:Trainer": "_checkpoint_connector _logger_connector _run_stage fit_loop",
            f"{package}.callbacks:ModelCheckpoint": "_last_time_checked _link_checkpoint",
            f"{package}.loggers:CSVLogger": "_version",
            f"{package}.loggers:TensorBoardLogger": "_version",
            f"{package}.loops.fit_loop": "_set_sampler_epoch call",
            f"{package}.loops.fit_loop:_FitLoop": "_combined_loader _last_train_dl_reload_epoch _restarting "
            "epoch_loop epoch_progress on_iteration_done",
            f"{package}.loops.fetchers:_DataFetcher": "fetched",
            f"{package}.loops.training_epoch_loop:_TrainingEpochLoop": "_restarting _results advance batch_progress "
            "on_run_start val_loop",
            f"{package}.trainer.connectors.logger_connector.logger_connector:_LoggerConnector": "_callback_metrics "
            "_current_fx _first_loop_iter _logged_metrics _progress_bar_metrics",
            f"{package}.trainer.connectors.logger_connector.result": "_Metadata _ResultCollection _ResultMetric _Sync",
            f"{package}.trainer.connectors.logger_connector.result:_Metadata": "_sync",
            f"{package}.trainer.connectors.logger_connector.result:_ResultMetric": "_computed _forward_cache "
            "_update_count",
            f"{package}.trainer.connectors.logger_connector.result:_Sync": "_should",
            f"{package}.trainer.call": "_call_callback_hooks _call_lightning_module_hook",
            f"{package}.trainer.connectors.checkpoint_connector:_CheckpointConnector": "dump_checkpoint "
            "_restore_modules_and_callbacks",
        },
        library=package.partition(".")[0],
        alternative=WITHOUT_RECOVERY,
    )


LIGHTNING_RECOVERY = lightning_recovery("lightning.pytorch")
