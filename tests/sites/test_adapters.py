"""A site with a LoRA adapter is admitted only if peft computes the server's function from the server's tensors."""

import json
import shutil
import sys
from pathlib import Path

import msgspec
import pytest
import torch
from tests.support.models.pretrained import save_model, save_texts
from tests.support.patterns.sites import Clinic

import weft
from weft.job.task_loading import load_class
from weft.sites import encodings, messages

pytestmark = pytest.mark.full

EXAMPLE = f"{Path(__file__).parents[2] / 'examples' / 'fine_tune.py'}:FineTune"


class Adapted(Clinic):
    def __init__(self, site: int = -1, changes: str = "{}"):
        super().__init__(site, width=4, dropout=0.0)
        self.changes = changes

    def model(self):
        import peft

        settings = {"r": 4, "lora_alpha": 16, "target_modules": ["0", "4"], "init_lora_weights": False}
        return peft.get_peft_model(super().model(), peft.LoraConfig(**settings | json.loads(self.changes)))


@pytest.mark.parametrize(
    ("changes", "privacy"),
    [
        ({"lora_alpha": 128}, weft.Privacy()),
        ({"lora_alpha": 128}, weft.Privacy("example")),
        ({"use_rslora": True}, weft.Privacy()),
        ({"alpha_pattern": {"4": 2}}, weft.Privacy()),
        ({"use_rslora": True, "lora_alpha": 8}, weft.Privacy()),
        ({"target_modules": "4|0", "init_lora_weights": True, "revision": "v2"}, weft.Privacy("example")),
    ],
)
def test_a_site_is_admitted_if_its_adapter_computes_the_same_function(consortium, changes, privacy):
    own = Adapted().model()
    other = Adapted(changes=json.dumps(changes)).model()
    other.load_state_dict(own.state_dict())
    is_same = torch.equal(own(torch.ones(6)), other(torch.ones(6)))

    server = consortium.make_server(weft.Federated(rounds=1, privacy=privacy), Adapted())
    consortium.start_site("east", {"changes": json.dumps(changes)}, Adapted)
    refusal = server.admit("east", consortium.ask({"east": server.offer})["east"])
    if is_same:
        assert not refusal
        assert not consortium.warnings
        assert "not compare" not in consortium.log("east")
    else:
        assert refusal
        assert "LoRA configuration differs" in consortium.warnings[0]


@pytest.mark.parametrize("field", ["trainable_token_indices", "alora_invocation_tokens"])
def test_the_tokens_of_an_adapter_are_compared(field):
    import peft
    import transformers

    def digests(tokens):
        base = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=9, n_embd=4, n_layer=1, n_head=1))
        config = peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True, **{field: tokens})
        return encodings.Search(Clinic(), peft.get_peft_model(base, config)).digests

    assert not encodings.differing(digests([1, 2]), digests([1, 2]))
    assert encodings.differing(digests([1, 2]), digests([1, 3]))


def test_a_release_that_does_not_compare_adapters_takes_part_with_a_warning(consortium):
    server = consortium.make_server(weft.Federated(rounds=1), Adapted())
    assert not server.admit("west", messages.Answer(messages.Ready(10, 1.0, [], [], False)))
    assert "Site west did not compare its LoRA configuration" in consortium.warnings[0]

    consortium.start_site("east", task=Adapted)
    older = msgspec.structs.replace(server.offer, encodings={})
    assert isinstance(consortium.ask({"east": older})["east"].body, messages.Ready)
    assert "LoRA configuration was not compared" in consortium.log("east")


def test_the_example_joins_without_warnings_from_another_folder(consortium, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    save_model("bert", Path("bert"))
    shutil.copytree("bert", "elsewhere")
    save_texts(Path("texts.csv"))
    server = consortium.make_server(weft.Federated(rounds=1), load_class(EXAMPLE)("bert", data="texts.csv"))
    consortium._start("east", EXAMPLE, {"model": "elsewhere", "data": "texts.csv"}, {})
    assert not server.admit("east", consortium.ask({"east": server.offer})["east"])
    assert not consortium.warnings
    assert "warning" not in consortium.log("east")
