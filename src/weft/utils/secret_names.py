"""The one rule that decides whether a named value is a secret. SECURITY.md describes it."""

from __future__ import annotations

import re

HIDDEN = "***"

#: Each of these words makes a name that of a secret, unless its last word is in ``ABOUT_A_SECRET``.
SECRET_WORD = re.compile(r"passw|passphrase|secret(?!ar)|credential|^auth(orization)?$|(api|access)(key|token)$")
ABOUT_A_SECRET = re.compile(
    r"file|path|dir|folder|env|var|name|type|method|mode|col|column|field|dim|size|len|length|weight|rate"
)
SPECIAL_TOKENS = ("pad", "bos", "eos", "unk", "sep", "cls", "mask")  # those of a tokenizer
#: Before "token" or "pass", these words usually name a part of a vocabulary or of an algorithm.
NO_CREDENTIAL = re.compile(
    r"padding|sos|eo[dt]|unknown|oov|separator|class|start|begin|end|stop|blank|null|empty|"
    r"special|placeholder|initializer|instance|trigger|sentinel|delimiter|prefix|suffix|middle|newline|image|img|video|"
    r"audio|text|word|lang|language|task|prompt|label|target|answer|response|think|ignore|register|per|max|min|num|top|"
    r"n|first|second|last|next|forward|backward|single|one|two|multi|low|high|band"
)
#: Before "key", these words name a credential. Any other key usually selects a column or an entry of a dict.
CREDENTIAL_KEY = re.compile(
    r"api|access|private|account|app|client|consumer|service|subscription|master|license|ssh|signing|encryption|"
    r"aws|azure|gcp|google|hf|hub|huggingface|wandb|comet|mlflow|neptune|kaggle|openai|anthropic"
)
DATA_KEY = re.compile(
    r"text|image|audio|input|output|label|target|source|prompt|data|column|sort|group|split|metric|model|state|dict|"
    r"cache|object|s3|run"
)
#: A switch, or what stands for a value in a remedy.
NO_VALUE = ("", "true", "false", "none", "null", "value")
#: A special token such as "<|im_end|>" or "[MASK]", or the ID of one.
VOCABULARY_ENTRY = re.compile(r"<.*>|\[.*\]|-?\d{1,6}|\W{1,2}")
GENERATED = re.compile(r"(?=.*\d)(?=.*[A-Za-z])[\w+=-][\w+/=-]{15,}")


def is_secret(name: str, value: object) -> bool:
    """Return True if the option ``name`` with this value is a password, a token or another credential."""
    words = [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|S3|s3|[A-Z]?[a-z]+", name)]
    if not words:
        return False
    qualifier, last = ["", *words][-2:]
    has_secret_word = any(map(SECRET_WORD.search, words)) and not ABOUT_A_SECRET.fullmatch(last)
    if not (has_secret_word or last.endswith("token") or last in ("key", "pass", "pwd")):
        return False

    text = str(value)
    if text.lower() in NO_VALUE:
        return False
    if has_secret_word or last == "pwd":
        return True
    if last == "key":
        return bool(CREDENTIAL_KEY.fullmatch(qualifier)) or (not DATA_KEY.fullmatch(qualifier) and is_generated(text))
    if last != "pass":
        qualifier = last.removesuffix("token") or qualifier
        if qualifier in SPECIAL_TOKENS or VOCABULARY_ENTRY.fullmatch(text):
            return False
    return is_generated(text) or not NO_CREDENTIAL.fullmatch(qualifier)


def is_generated(text: str) -> bool:
    """Return True if ``text`` looks like a generated credential, or stands for one."""
    return text == HIDDEN or GENERATED.fullmatch(text) is not None
