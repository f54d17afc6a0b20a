"""The cases that pytest runs. Together, they train with every entry, so add a new entry to one of them."""

#: Their models need no slow imports.
CI = [
    "reference,hf_generator,hf.map_batched,hf.shuffle,hf.skip,gossip_complete,workers3,loaders_auto,stop,step10",
    "uninspectable,hf_table,hf.select_columns,hf.map,hf.concatenate,divided,mesh_tensor,loaders2,clip,resize,step8",
    "layerdrop,wds_resampled,wds.map_dict,wds.repeat,wds.slice,workers1,micro_tokens,loaders2,adam,extend",
    "hooks,wds_ordered,wds.select,wds.shuffle,wds.detshuffle,divided,mesh_pipeline,workers4,micro_tokens",
    "random_layerdrop,custom,workers1,to_sharded,no_validation",
    "derived,batch_sampler,ps,loaders_auto,adam,clip,branch,named_sets",
    "tied,wds_shuffled,wds.repeat,wds.map_dict,wds.shuffle,pipeline,workers3,accumulate3,no_validation",
    "float32,augmented,adam,clip,autocast_bf16,recompute",
    # Three workers reduce chunks.
    "wide,int8,workers3",
    # A split model saves no attributes besides the hook's settings.
    "hook_settings,sharded,stop",
]

FULL = [
    "plain,set_epoch,federated,workers3,accumulate3,recompute,kill,named_sets",
    "plain,lazy_connection,gossip_complete,workers3,loaders2,join",
    "wide,wds_shuffled,wds.listed,wds.select_randomly,wds.select,divided,diloco,workers1,lengths,change_options,step8",
    "wide,shards,bf16,workers3,adam,clip,prune",
    "settling,qsgd,workers3,accumulate3,copy",
    "settling,augmented,topk,workers3,resize",
    "settling,randomk,workers3,kill",
    "settling,powersgd,workers3,autocast_fp16,stop",
    "float32,sharded,adam,clip,autocast_fp16,kill",
    "summed_loss,augmented",
    "frozen,every_auto,workers3,adam,kill",
    "per_epoch,weighted_sampler,adam,kill,step8",
    "plain,mesh_pipeline,workers4,per_example",
    "frozen,own_generator,zero_bubble,adam,clip,to_allreduce",
    "adapter,shards,mesh_pipeline,accumulate3,lengths,adam,export,named_sets",
    "disable_adapter,wds_ordered,wds.with_epoch,tensor,clip",
    "transformers,hf_table,hf.shard,hf.filter,hf.repeat,mesh_sharded,micro_tokens,adam,recompute,export",
    "new_head,weighted_sampler,adam,change_options",
    "teacher,hf_table,hf.take,tensor,accumulate3,lengths,clip,to_pipeline,step10,named_sets",
    "stochastic_depth,augmented,sharded,loaders2,recompute,kill",
    "layerdrop,mesh_pipeline,workers4,accumulate3,lengths,no_validation",
    "custom_backward,pipeline,autocast_fp16,recompute",
    "derived,wds_ordered,wds.listed,wds.detshuffle,divided,localsgd_1,accumulate3,lengths,copy,step10",
    "tally,hf_table,hf.interleave,hf.skip,hf.repeat_forever,sharded,workers3,accumulate3,lengths,kill",
    "padded,augmented,workers3,micro_tokens,adam,clip",
    "gather,augmented,workers3,adam,resize",
    "gather_own_rows,sharded,clip",
    "sync_batch_norm,recompute",
    "unfrozen,overlap,adam,stop",
    "reads_optimizer,sharded,adam,clip,kill",
    "stochastic_depth,gossip_complete,accumulate3,out_of_memory",
    "plain,ps,adam,out_of_memory",
    "layerdrop,augmented,federated,autocast_bf16,out_of_memory",
    "undeclared_state,sharded,kill",
]
