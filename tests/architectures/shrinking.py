"""Shrinks the default config of a model from transformers. The rules name settings, and never a model."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator
from types import NoneType
from typing import Any

import transformers

LAYERS = 4
HEADS = 4
VOCABULARY = 512
SPECIAL_TOKENS = 32  # the data uses only the tokens above these
LARGEST_STD = 0.1  # larger initial weights amplify rounding errors until no comparison is possible
USUAL_STD = 0.02
WIDTHS = (128, 192, 256, 384)

DEPTH = r"(num|n)_(hidden_|decoder_|encoder_)?layers?|(de|en)coder_layers|num_blocks|depth|num_layers_per_stack"
WIDTH = r"hidden_size|d_model|n_embd|emb_dim"
#: The settings that make a loss random, or make an example's loss depend on the other examples of its batch.
SWITCHED_OFF = r".*(dropout|pdrop|layerdrop|drop_path|jitter|aux_loss_coef|moe_loss_weight|mask_\w+_prob).*"
#: Settings that some defaults leave at None, although the model needs them.
NEEDED = r"head_dim|num_key_value_heads|num_experts_per_tok|n_(routed|shared)_experts"


def size_limits(width: int) -> dict[str, int]:
    """Return the largest value of each integer setting, by a pattern of its name. The first match applies."""
    head = width // HEADS
    inner = 2 * width
    return {
        rf"(\w+_)?({DEPTH})": LAYERS,
        r".*(vocab_size|vocab_size_base|_vocab|vocab_size_per_layer_input|codebook_size)": VOCABULARY,
        r".*(max_position_embeddings|n_positions|n_ctx|max_seq_len|max_target_positions)": 128,
        r"(qk_rope_head|qk_nope_head|rotary)_dim": head // 2,
        r"mamba_(d_head|head_?dim)": inner // HEADS,
        r".*(head_?dim|head_size|d_head|dim_head|d_kv|kv_channels)": head,
        r".*(heads?|num_query_groups)": HEADS,
        r"(moe|expert|shared)_.*(intermediate|hidden)_size": width // 2,
        r".*(intermediate_size(_mlp)?|ffn_dim|ffn_hidden_size|d_ff|dff|dim_ff|d_inner|mlp_dim|d_ssm)": inner,
        r".*(lora_rank|lowrank|_per_layer_input|adapter_rank)": 32,
        rf".*({WIDTH}|hidden_size_global|embed_dim|embedding_(dim|size)|proj_dim|lru_width|(in|out)put_dim)": width,
        r".*(experts_per_tok(en)?|moe_k|moe_top_?k|top_k_experts)": 2,
        r".*(experts|expert_num)": 4,
        r"n_groups?|topk_group|num_expert_group|o_groups": 1,
        r"first_k_dense_replace|num_dense_layers|.*_layer_offset": 1,
        r".*(_layer_period|_every(_n_layers)?|layer_group_size)": 2,
        r"num_kv_shared_layers": 0,
        r".*(state_size|d_state|chunk_size|dt_rank|time_step_rank)": 16,
        r".*sliding_window(_size)?": 8,
    }


def candidates(family: str) -> Iterator[dict[str, Any]]:
    """Yield small versions of the family's default config as keyword arguments, the narrowest first.

    A config derives some settings from others. It cannot be known whether those follow the new sizes, so both are tried.
    """
    default = transformers.AutoConfig.for_model(family)
    for width in WIDTHS:
        for explicit in ((list,), (), (list, int), (int,), (list, int, NoneType)):
            yield shrunk(default, width, explicit)
    for width in WIDTHS:  # the cache of a hybrid fails if its default has no attention layer
        yield shrunk(default, width, (list,)) | {"use_cache": False}


def shrunk(config: Any, width: int, explicit: tuple[type, ...]) -> dict[str, Any]:
    """Return the settings that shrink ``config``. Those that it derives are set only if their type is ``explicit``."""
    kept = kept_layers(config)
    settings: dict[str, Any] = {}
    for field in dataclasses.fields(config):
        name = field.name
        value = setting(config, name)
        if isinstance(value, transformers.PreTrainedConfig):
            kind = {"model_type": value.model_type} if value.model_type else {}
            settings[name] = kind | shrunk(value, width, explicit)
        elif re.fullmatch(SWITCHED_OFF, name) and type(value) in (int, float):
            settings[name] = type(value)(0)
        elif name in ("init_std", "initializer_range") and (value or 0) > LARGEST_STD:
            settings[name] = USUAL_STD
        elif name == "is_decoder":  # an encoder such as BERT is causal only with this
            settings[name] = True
        elif type(value) is int and re.search(r"token_(id|index)$", name):
            settings[name] = value if value < VOCABULARY else 3 + value % (SPECIAL_TOKENS - 3)
        elif field.default is None and not isinstance(value, explicit):
            continue
        elif type(value) is int:
            settings |= resized(config, name, width)
        elif value is None and re.fullmatch(NEEDED, name):
            settings[name] = limit_of(name, width)
        elif isinstance(value, list | tuple) and len(value) == setting(config, "num_hidden_layers"):
            settings[name] = [value[layer] for layer in kept]
    return settings


def resized(config: Any, name: str, width: int) -> dict[str, int]:
    """Return the new value of an integer setting by its name, or nothing if it stays."""
    value = setting(config, name)
    limit = limit_of(name, width)
    if re.search("(key_value|kv)_heads", name) and value < (setting(config, "num_attention_heads") or 0):
        limit = HEADS // 2  # the attention stays grouped
    if name == "head_dim" and setting(config, "expand") and not setting(config, "num_attention_heads"):
        return {name: limit * setting(config, "expand")}  # the heads of a state-space model divide its inner width
    if limit is not None and (limit < value or re.fullmatch(f"{DEPTH}|{WIDTH}", name)):  # a few defaults are too small
        return {name: limit}
    return {}


def limit_of(name: str, width: int) -> int | None:
    return next((limit for pattern, limit in size_limits(width).items() if re.fullmatch(pattern, name)), None)


def setting(config: Any, name: str) -> Any:
    """Return a setting or None. Unlike ``getattr``, this also reads those that may vary between the layers."""
    return vars(config).get(config.attribute_map.get(name, name))


def kept_layers(config: Any) -> list[int]:
    """Choose the layers that remain, so that a hybrid model keeps one layer of each kind."""
    depth = setting(config, "num_hidden_layers") or 0
    lists = [value for value in vars(config).values() if isinstance(value, list | tuple) and len(value) == depth]
    kinds = [[value[layer] for value in lists if isinstance(value[layer], str)] for layer in range(depth)]
    first_of_its_kind = sorted(range(depth), key=lambda layer: kinds[layer] in kinds[:layer])
    return sorted(first_of_its_kind[:LAYERS])
