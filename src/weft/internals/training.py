"""The private names of torch behind the training loop and its options."""

from weft.internals.feature import Feature

TRAINING = Feature(
    "Training",
    {
        "torch": "_foreach_add _foreach_add_ _foreach_copy_ _foreach_div_ _foreach_mul _foreach_mul_ _foreach_norm "
        "_foreach_sub _foreach_sub_ _foreach_zero_ _amp_foreach_non_finite_check_and_unscale_",
        "torch:Tensor": "_backward_hooks _base _indices _post_accumulate_grad_hooks _use_count _values _version",
        "torch:ops.aten": "_grouped_mm _unsafe_view",
        "torch._C": "DisableTorchFunction _are_functorch_transforms_active _current_autograd_node _has_storage",
        "torch._C._autograd": "_get_sequence_nr",
        "torch._C:_dynamo.eval_frame": "_FrameAction _FrameExecStrategy set_code_exec_strategy",
        "torch._C:_functions.AccumulateGrad": "_sequence_nr variable",
        "torch._C:_functions.NllLossBackward0": "_saved_ignore_index _saved_reduction _saved_target _saved_weight",
        "torch._ops": "OpOverload",
        "torch._ops:OpOverload": "_schema overloadpacket",
        "torch.autograd:Variable._execution_engine": "queue_callback",
        "torch.cuda": "_lazy_call",
        "torch.nn:Module": "_apply _backward_hooks _backward_pre_hooks _buffers _forward_hooks _forward_pre_hooks "
        "_modules _non_persistent_buffers_set _parameters",
        "torch.nn:Module.state_dict": "_metadata",
        "torch.nn:SyncBatchNorm": "_check_input_dim",
        "torch.nn.modules.batchnorm": "_BatchNorm _NormBase",
        "torch.nn.modules.dropout": "_DropoutNd",
        "torch.nn.modules.module": "_EXTRA_STATE_KEY_SUFFIX",
        "torch.optim:Optimizer": "_optimizer_step_post_hooks _optimizer_step_pre_hooks",
        "torch.optim.lr_scheduler:ChainedScheduler": "_schedulers",
        "torch.optim.lr_scheduler:LRScheduler": "_last_lr",
        "torch.optim.lr_scheduler:SequentialLR": "_milestones _schedulers",
        "torch.optim.optimizer": "_global_optimizer_post_hooks _global_optimizer_pre_hooks",
        "torch.utils._python_dispatch": "TorchDispatchMode _disable_current_modes _get_current_dispatch_mode",
        "torch.utils._pytree": "KeyPath keystr register_pytree_node tree_flatten tree_leaves tree_leaves_with_path "
        "tree_map tree_map_only tree_map_with_path tree_unflatten",
    },
)

#: The names that reveal a model which the user has compiled.
COMPILED_MODEL = {"torch._dynamo.eval_frame:OptimizedModule": "_orig_mod", "torch.nn:Module": "_compiled_call_impl"}

RECOMPUTE = Feature("recompute=true", COMPILED_MODEL, alternative="remove the option")

DEFERRED_INIT = {
    "torch": "_weight_norm",
    "torch:UntypedStorage": "_cdata",
    "torch._C": "_storage_Use_Count",
    "torch.nn.init": "_no_grad_trunc_normal_",
}

REMOTE_TABLES = Feature(
    "The parameter server",
    {
        **DEFERRED_INIT,
        "torch:Tensor": "_make_wrapper_subclass",
        "torch:_C": "DisableTorchFunctionSubclass",
        "torch:ops.aten": "_embedding_bag _embedding_bag_forward_only _embedding_bag_per_sample_weights_backward",
        "torch._ops:OpOverload": "decompose",
    },
    alternative="use --pattern allreduce",
)

COMPILE = Feature(
    "compile=true",
    {
        **COMPILED_MODEL,
        "torch._dynamo:config": "accumulated_recompile_limit recompile_limit",
        "torch._dynamo.eval_frame:_stance": "stance",
        "torch._dynamo.pgo": "reset_code_state",
        "torch._inductor.config": "fallback_random",
        "torch._inductor.cpp_builder": "get_cpp_compiler",
        "torch._C:_dynamo.eval_frame": "_set_lru_cache",
    },
    since="2.10",
    alternative="remove the option",
)

#: Without these, a run reports no FLOP/s.
FLOP_COUNT = Feature(
    "Counting FLOPs",
    {
        "torch._C": "_current_graph_task_id _is_fwd_grad_enabled",
        "torch.utils.flop_counter:FlopCounterMode": "flop_registry",
    },
)

SHAPE_TRACE = Feature(
    "A plan from shapes",
    {
        **DEFERRED_INIT,
        "torch._subclasses.fake_tensor": "DynamicOutputShapeException FakeTensor FakeTensorMode",
        "torch:ops.aten": "_conj _ctc_loss _ctc_loss_backward _neg_view _local_scalar_dense "
        "_log_softmax _scaled_dot_product_attention_math "
        "_scaled_dot_product_efficient_attention _scaled_dot_product_flash_attention _to_copy",
        "torch.library:Library": "_destroy",
    },
    alternative="run `weft explain` on the hardware itself",
)

#: An older torch lacks these operators, and then has no chunked loss to count.
CHUNKED_LOSS = Feature(
    "Counting the FLOPs of linear_cross_entropy",
    {
        "torch.nn.modules.linear_cross_entropy": "_linear_cross_entropy_batch_chunked "
        "_linear_cross_entropy_batch_chunked_no_reduction"
    },
    since="2.13",
)

#: Without these, each worker loads its own batches, with the same result.
LOADERS = Feature(
    "Loading in other processes",
    {
        "torch._C": "_remove_worker_pids",
        "torch.utils.data._utils.worker": "_worker_info",
        "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter": "_shutdown _workers",
    },
)

#: Weft sets these only to silence a warning, or leaves them out of checkpoints. No result depends on them, so they are
#: never required.
OPTIMIZER_FLAGS = Feature(
    "Silencing optimizer warnings",
    {
        "torch.optim:Optimizer": "_warned_capturable_if_run_uncaptured",
        "torch.optim:SGD": "_need_device_dtype_check_for_fused",
        "torch.optim.lr_scheduler:LRScheduler": "_opt_called",
    },
)
