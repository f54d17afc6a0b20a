"""The lists that make up a training step: optimizer, clipping, precision and recomputation."""

from tests.generated.entries import Setting

#: The oracles for these entries hold only if an update is linear in its gradient.
NEEDS_LINEAR_UPDATE = ("tally", "settling", "localsgd_1", "gossip_complete", "federated")

#: The values are options of the task.
OPTIMIZERS = [
    Setting("sgd", {}),
    Setting("adam", {"adam": True}, never=NEEDS_LINEAR_UPDATE),
    # Most models have float64 weights.
    Setting("float32_momentum", {"momentum_dtype": "float32"}, never=(*NEEDS_LINEAR_UPDATE, "complex")),
]

# The other values are options of the pattern. docs/features.md says which patterns have them.
CLIPPING = [
    Setting("unclipped", {}),
    Setting("clip", {"clip_norm": 0.5}, never=(*NEEDS_LINEAR_UPDATE, "custom")),
]

#: Autocast leaves float64 alone, so it rounds only the float32 models. The others must stay exact under a loss scale.
PRECISIONS = [
    Setting("no_autocast", {}),
    Setting("autocast_bf16", {"autocast": "bf16"}, never=("custom",)),
    Setting("autocast_fp16", {"autocast": "fp16"}, never=("federated", "custom", "ps", "gossip", "overlap")),
]

RECOMPUTATION = [
    Setting("no_recompute", {}),
    Setting("recompute", {"recompute": True}, never=("zero_bubble",)),
    Setting(  # docs/memory.md#recomputing-some-blocks
        "recompute_half",
        {"recompute": 0.5},
        tags=("recompute",),
        never=("zero_bubble", "ps", "gossip", "federated", "custom"),
    ),
]
