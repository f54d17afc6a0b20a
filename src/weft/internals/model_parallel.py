"""The private names of torch behind the patterns that split the model."""

from weft.internals.feature import Feature
from weft.internals.training import COMPILED_MODEL, DEFERRED_INIT

# The four patterns share their modules. A name that one of those imports at its top therefore belongs to SPLITTING.
FSDP = "torch.distributed.fsdp._fully_shard"
UNSPLIT = "use a pattern that does not split the model, such as allreduce"

#: What all mesh axes share: deferred initialization, process groups and the modules that they import.
SPLITTING = Feature(
    "Splitting a model",
    {
        **COMPILED_MODEL,
        **DEFERRED_INIT,
        "torch:ops.aten": "_fused_rms_norm _local_scalar_dense _log_softmax_backward_data _to_copy",
        "torch._C._distributed_c10d": "HashStore _create_work_from_future _resolve_process_group",
        "torch._subclasses.fake_tensor": "is_fake",
        "torch.distributed:Backend": "_plugins",
        "torch.distributed.distributed_c10d": "_abort_process_group",
        "torch.distributed.distributed_c10d:_world": "pg_names",
        "torch.distributed._functional_collectives:AsyncCollectiveTensor": "trigger_wait",
        "torch.distributed.tensor:DTensor": "_local_tensor _spec",
        "torch.distributed.tensor:DTensor._op_dispatcher": "_custom_op_handlers",
        "torch.distributed.tensor.parallel.loss": "customized_loss_ops",
    },
    alternative=UNSPLIT,
)

#: Older versions of torch do not ask a Python process group to create its own subgroups.
SEVERAL_AXES = Feature("A mesh with several axes", {}, since="2.13", alternative="use one axis")

#: The functions through which FSDP and DTensor communicate, which ``nccl_groups`` wraps.
COLLECTIVES = {
    "torch.distributed._functional_collectives": "_resolve_group all_gather_single all_reduce reduce_scatter_single",
    "torch.distributed.tensor.placement_types": "shard_dim_alltoall",
}

SHARDING = Feature(
    "Sharding",
    {
        **COLLECTIVES,
        "torch._C": "DisableTorchFunctionSubclass _current_graph_task_id",
        "torch.distributed.fsdp:FSDPModule": "_get_fsdp_state",
        "torch.distributed.fsdp._common_utils": "collect_grad_tensors replace_grad_tensors",
        "torch.distributed.fsdp:fully_shard": "_is_fsdp_managed_module",
        f"{FSDP}._fully_shard": "_init_param_group",
        f"{FSDP}._fsdp_param": "ShardedState",
        f"{FSDP}._fsdp_param:FSDPParam": "_contiguous_orig_stride _get_grad_inner_tensor _orig_size _unsharded_param "
        "_param_fqn init_dtype_attrs init_unsharded_param mesh_info param_dtype reset_sharded_param sharded_param "
        "sharded_state unsharded_param",
        f"{FSDP}._fsdp_param_group:FSDPCommContext": "post_forward_order",
        f"{FSDP}._fsdp_param_group:FSDPParamGroup": "_all_gather_comm _all_gather_result _orig_dtype "
        "_partial_reduce_output _post_forward_indices _reduce_scatter_comm _register_post_backward_hook "
        "_reshard_after_forward _sharded_state _to_sharded _training_state all_reduce_grads comm_ctx fsdp_params "
        "is_unsharded post_backward post_forward pre_backward pre_forward reshard reshard_after_backward unshard "
        "wait_for_unshard",
        f"{FSDP}._fsdp_collectives:AllGatherResult": "all_gather_output all_gather_work",
        f"{FSDP}._fsdp_state:FSDPState": "_fsdp_param_groups _post_forward _post_forward_hook_handle _pre_backward "
        "_pre_forward _pre_forward_hook_handle _register_root_post_backward_final_callback "
        "_states_to_backward_prefetch _training_state",
        f"{FSDP}._fsdp_common": "TrainingState",
        f"{FSDP}._fsdp_common:FSDPMeshInfo": "shard_mesh_rank shard_mesh_size",
        "torch.nn.utils.clip_grad": "_get_total_norm",
    },
    since="2.13",
    alternative=UNSPLIT,
)

TENSOR_PARALLELISM = Feature(
    "Tensor parallelism",
    {
        **COLLECTIVES,
        "torch._C": "_set_throw_on_mutable_data_ptr",
        "torch._dynamo:config": "automatic_dynamic_shapes",
        "torch._functorch._aot_autograd.runtime_wrappers:AOTDispatchAutograd": "process_runtime_tangent",
        "torch._functorch._aot_autograd.schemas:SubclassCreationMeta": "original_subclass_type",
        "torch.distributed.tensor.debug": "_clear_sharding_prop_cache",
    },
    since="2.13",
    alternative=UNSPLIT,
)

PIPELINING = Feature(
    "Pipeline parallelism",
    {
        "torch:Tensor": "_is_view",
        "torch.distributed.pipelining._backward": "construct_reverse_graph reverse_closure stage_backward_input "
        "stage_backward_weight",
        "torch.nn:Module": "_call_impl",
        "torch.overrides": "_get_current_function_mode _pop_mode_temporarily",
    },
    alternative=UNSPLIT,
)
