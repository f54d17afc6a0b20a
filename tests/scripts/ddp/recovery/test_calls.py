"""A restarted script's calls are matched with the earlier ones by what they train."""

import os
import secrets
from pathlib import Path

import pytest
import torch
from tests.support.scripts.recovered_scripts import AFTER_TRAINING, compare_with_twin, finish, start_and_kill
from tests.support.scripts.script_workers import warnings_in

from weft.errors import Incompatible
from weft.scripts.ddp.recovery.calls import MODEL, Call, current_place, data_digest, match

pytestmark = pytest.mark.ci

SETTINGS = {"rate": "a", "max_steps": "a", MODEL: "a"}
HINTS = dict.fromkeys(["line", "initial weights", "folders", "data"], "a")
UNSEEDED = {"initial weights": "b"}


def call(changes=(), **fields):
    changes = dict(changes)
    fields = {"workers": 2, "code": {"__main__": 1}, "loops": [], "may_repeat": False, "has_checkpoint": True} | fields
    settings = {name: changes.get(name, value) for name, value in SETTINGS.items()}
    hints = {name: changes.get(name, value) for name, value in HINTS.items()}
    return Call(command=["train.py"], settings=settings, hints=hints, **fields)


FINISHED = call(is_finished=True)
MATCHES = {
    "the same call": (call(), [call()], "0"),
    "unseeded, in a new folder": (call(UNSEEDED | {"folders": "b"}), [FINISHED], "0"),
    "another branch of an if": (call({"line": "b"}), [FINISHED], "0"),
    "a skipped iteration": (call(UNSEEDED, loops=["2"]), [call(loops=["1"]), call(loops=["2"])], "1"),
    "a new iteration": (call(loops=["2"]), [call(loops=["1"])], None),
    "a skipped rate": (call({"rate": "b"}, may_repeat=True), [FINISHED, call({"rate": "b"})], "1"),
    "a new rate": (call({"rate": "b"}, may_repeat=True), [call()], None),
    "a skipped fold": (call(UNSEEDED | {"data": "b"}, may_repeat=True), [FINISHED, call({"data": "b"})], "1"),
    "a new fold": (call({"data": "b"}, may_repeat=True), [FINISHED], None),
    "an unfinished unseeded call": (call(UNSEEDED, may_repeat=True), [call()], "0"),
    "other data after the end": (call({"data": "b"}), [FINISHED], None),
    "another split in a loop": (call({"data": "b"}, loops=["1"]), [call(loops=["1"])], None),
    "an added line": (call(UNSEEDED | {"line": "b"}, code={"__main__": 2}), [FINISHED], "0"),
    "more steps": (call({"max_steps": "b"}), [FINISHED], "0"),
    "an edited rate": (call({"rate": "b", "line": "b"}, code={"__main__": 2}), [call()], "0"),
    "a changed rate before any save": (call({"rate": "b"}), [call(has_checkpoint=False)], None),
}
AMBIGUOUS = {
    "this or the next seed": (call(UNSEEDED, may_repeat=True), [FINISHED], "Cannot tell"),
    "two unseeded calls": (call(UNSEEDED, may_repeat=True), [FINISHED, call({"initial weights": "c"})], "0 or 1"),
    "a rate from outside the script": (call({"rate": "b"}), [call()], "differs in rate"),
    "another model": (call({MODEL: "b"}, code={"__main__": 2}), [call()], "model's parameters"),
}


def match_among(new, earlier):
    return match(new, {str(number): each for number, each in enumerate(earlier)}, {"max_steps"})


@pytest.mark.parametrize("name", MATCHES)
def test_match(name):
    new, earlier, folder = MATCHES[name]
    assert match_among(new, earlier).folder == folder


@pytest.mark.parametrize("name", AMBIGUOUS)
def test_an_ambiguous_match_is_an_error(name):
    new, earlier, words = AMBIGUOUS[name]
    with pytest.raises(Incompatible, match=words):
        match_among(new, earlier)


def test_only_loops_with_plain_variables_identify_a_call(tmp_path):
    source = """
places = [place() for seed in (1, 2)]
for seed in (1, 2):
    places.append(place())
for number, model in enumerate([object(), object()]):
    places.append(place())
while len(places) < 7:
    places.append(place())
places.append(place())
"""
    (tmp_path / "train.py").write_text(source)
    names = {"__name__": "__main__", "place": current_place}
    exec(compile(source, tmp_path / "train.py", "exec"), names)
    places = names["places"]
    assert [place.may_repeat for place in places] == [False] * 4 + [True] * 3 + [False]
    assert places[0].loops == places[2].loops != places[3].loops
    assert places[7].loops == []


def test_folds_of_a_dataset_have_different_digests():
    dataset = torch.utils.data.TensorDataset(torch.arange(4000.0))
    folds = [torch.utils.data.Subset(dataset, list(range(start, 4000, 2))) for start in (0, 1, 0)]
    digests = [data_digest(torch.utils.data.DataLoader(fold, 4)) for fold in folds]
    assert digests[0] == digests[2] != digests[1]


@pytest.fixture
def module():
    pytest.importorskip("transformers")
    from tests.scripts.ddp.recovery import trainer_script

    return trainer_script


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_sweep_that_skips_finished_experiments(tmp_path, module):
    def script():
        rates = [0.0001, 0.02]
        while rates:
            rate = rates.pop()
            if Path(f"{rate}.json").exists():
                continue
            module.hf.set_seed(0)
            trainer = module.hf.Trainer(module.new_model(), module.arguments(learning_rate=rate), **data(module))
            loss = trainer.train().training_loss
            if trainer.is_world_process_zero():
                Path(f"{rate}.json").write_text(str(loss))
            torch.distributed.barrier()

    assert compare_with_twin(tmp_path, script, [12 + 7], save_every=5) == ([], [])


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_finished_fold_keeps_its_result_when_a_later_one_replaces_its_files(tmp_path, module):
    def script():
        scores = []
        for fold in range(2):
            module.hf.set_seed(fold)
            args = module.arguments(
                eval_strategy="steps", eval_steps=4, save_steps=4, save_strategy="steps", load_best_model_at_end=True
            )
            trainer = module.hf.Trainer(module.new_model(), args, eval_dataset=module.examples(8), **data(module))
            scores.append([trainer.train().training_loss, trainer.evaluate()])
        return scores

    differing, (warning,) = compare_with_twin(tmp_path, script, [12 + 11], save_every=5)
    assert differing == []
    assert "checkpoint-4" in warning


@pytest.mark.full
@pytest.mark.multiprocess
def test_unseeded_weights_and_a_new_folder_recover(tmp_path, module):
    def script():
        torch.manual_seed(0)
        dataset = data(module)
        torch.manual_seed(secrets.randbits(32))
        model = module.new_model()
        model.bert.embeddings.requires_grad_(False)
        args = module.arguments(os.environ["FOLDER"], save_strategy="steps", save_steps=4)
        trainer = module.hf.Trainer(model, args, **dataset)
        trainer.train()
        return trainer.state.log_history[0], model.bert.embeddings.state_dict()

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOLDER", "first")
        start_and_kill(tmp_path, script, 9, save_every=5)
        patch.setenv("FOLDER", "second")
        start_and_kill(tmp_path, script, AFTER_TRAINING, save_every=5)
        patch.setenv("FOLDER", "third")
        (_, frozen), _ = finish(tmp_path, script, save_every=5)
    assert warnings_in(tmp_path) == []
    assert sorted(os.listdir(tmp_path / "third")) == ["checkpoint-12", "checkpoint-4", "checkpoint-8"]
    first = module.hf.BertForSequenceClassification.from_pretrained(tmp_path / "first" / "checkpoint-4")
    assert torch.equal(frozen["word_embeddings.weight"], first.bert.embeddings.word_embeddings.weight)


def data(module):
    return {"train_dataset": module.examples(), "data_collator": lambda rows: module.collate(rows, 0)}
