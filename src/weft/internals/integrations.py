"""The private and undocumented names of libraries other than torch."""

from weft.internals.feature import Feature

SAFETENSORS = "export with --to safetensors"

HUGGING_FACE_EXPORT = Feature(
    "Exporting to Hugging Face's format",
    {"transformers.modeling_utils:PreTrainedModel": "_hf_peft_config_loaded _keys_to_ignore_on_save"},
    library="transformers",
    alternative=SAFETENSORS,
)

DIFFUSERS_EXPORT = Feature(
    "Exporting to the format of diffusers",
    {"diffusers.loaders.peft:PeftAdapterMixin": "_hf_peft_config_loaded"},
    library="diffusers",
    alternative=SAFETENSORS,
)

TRANSFORMERS_FLOAT32_MODULES = Feature(
    "Exporting a transformers model in 16 bits",
    {"transformers.modeling_utils:PreTrainedModel": "_keep_in_fp32_modules _keep_in_fp32_modules_strict"},
    library="transformers",
    alternative="omit --dtype",
)

DIFFUSERS_FLOAT32_MODULES = Feature(
    "Exporting a diffusers model in 16 bits",
    {"diffusers.models.modeling_utils:ModelMixin": "_keep_in_fp32_modules"},
    library="diffusers",
    alternative="omit --dtype",
)

#: The names that wrappers add to the keys of a state_dict. An export rejects keys that it does not recognize, so this
#: is never required.
WRAPPED_KEYS = Feature(
    "Exporting a wrapped model",
    {"torch.distributed.algorithms._checkpoint.checkpoint_wrapper:ActivationWrapper": "_checkpoint_wrapped_module"},
)

#: Older versions save the keys of a state_dict as they are.
WEIGHT_CONVERSION = Feature(
    "Exporting to Hugging Face's format",
    {
        "transformers.modeling_utils": "revert_weight_conversion",
        "transformers.modeling_utils:PreTrainedModel": "all_tied_weights_keys",
    },
    library="transformers",
    since="5.0",
    alternative=SAFETENSORS,
)

PLANNING_FROM_CONFIG = Feature(
    "Planning a pretrained model without its weights",
    {
        "transformers.modeling_utils": "_get_resolved_checkpoint_files get_hf_quantizer",
        "transformers.modeling_utils:PreTrainedModel": "_load_pretrained_model",
    },
    library="transformers",
)

#: Transformers registers the hooks of this module when a model first needs them, and then sets the flag. A new model
#: does the same. With other names, they would count as the task's own, so they are never required.
LAZY_HOOKS_MODULE = "transformers.utils.output_capturing"
LAZY_HOOKS_FLAG = "_output_capturing_hooks_installed"

QUANTIZED_LAYERS = Feature(
    "Training a quantized model",
    {
        "bitsandbytes.functional:QuantState": "absmax from_dict nested offset state2",
        "bitsandbytes.nn:Params4bit": "quant_state",
        "bitsandbytes.nn:Int8Params": "SCB",
    },
    library="bitsandbytes",
    alternative="load the model without quantization",
)

#: Without these, a stream would count as one that has no shards and is never reshuffled.
HUGGING_FACE_STREAMS = Feature(
    "Streaming a Hugging Face dataset",
    {"datasets:IterableDataset": "num_shards set_epoch shard _ex_iterable _distributed"},
    library="datasets",
)

WEBDATASET = Feature(
    "Streaming a WebDataset",
    {
        "webdataset.compat": "check_empty",
        "webdataset.filters": "_shuffle",
        "webdataset.filters:FilterFunction": "f kw",
        "webdataset.filters:detshuffle": "epoch",
        "webdataset.shardlists": "resampled_",
        "webdataset.utils": "pytorch_worker_seed",
        "webdataset:SimpleShardList": "urls",
        "webdataset:ResampledShards": "deterministic epoch nshards seed worker_seed",
        "webdataset:RandomMix": "datasets",
        "webdataset:RoundRobin": "datasets",
    },
    library="webdataset",
)

FUSED_KERNELS = Feature("Compiling kernels", {"numba.core.codegen": "get_host_cpu_features"}, library="numba")

STUDY_DATABASE = Feature(
    "Storing a search in a database",
    {"optuna.storages:_CachedStorage": "_backend", "optuna.storages:RDBStorage": "engine"},
    library="optuna",
    alternative="pass a folder as --study",
)
