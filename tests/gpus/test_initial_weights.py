"""The ranks of a split model divide the reading of its weights, and all get the values of rank 0."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
import safetensors.torch
import torch
from tests.support.reference import Regression
from torch import nn

import weft
from weft.engine.model.lazy_safetensors import LazyFile
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.replica import initial_weights
from weft.patterns.model_parallel.replica.model_partitioner import ModelPartitioner

pytestmark = [pytest.mark.gpus(4), pytest.mark.multiprocess, pytest.mark.warm]
JOB = {"cluster": "local", "device": "cuda", "batch": 4, "steps": 1, "restarts": 0}
PIPELINE = weft.Pipeline(schedule="1f1b", microbatches=2)


@dataclass
class Loaded(Regression):
    """Does not change its weights. Each rank records what it has read, and its peak memory up to the split."""

    folder: str
    second_file: str = "model"  # which rank 1 reads
    is_short_of_memory: bool = False

    def model(self):
        record = Path(self.folder, f"{self.device.index}.json")
        read_into = LazyFile.read_into
        partition = ModelPartitioner.partition
        log = record.with_suffix(".reads")  # the split check would undo the changes to a list
        log.write_text("")

        def counted_read(file, buffer, offset):
            log.write_text(f"{log.read_text()} {buffer.nbytes}")
            read_into(file, buffer, offset)

        def measured_partition(*args, **kwargs):
            partition(*args, **kwargs)
            sizes = map(int, log.read_text().split())
            record.write_text(json.dumps({"read": sum(sizes), "peak": torch.cuda.max_memory_allocated()}))

        LazyFile.read_into = counted_read
        ModelPartitioner.partition = measured_partition
        if self.is_short_of_memory:
            initial_weights.memory_left = lambda: 1
        return self.load()

    def load(self):
        name = self.second_file if self.device.index == 1 else "model"
        state = safetensors.torch.load_file(f"{self.folder}/{name}.safetensors")
        model = layers(len(state["0.bias"]))
        model.load_state_dict(state)
        return model

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-30)


def layers(width=256):
    return nn.Sequential(nn.Linear(6, width), *(nn.Linear(width, width) for _ in range(8)), nn.Linear(width, 1))


class Llama(Loaded):
    def load(self):
        import transformers

        return transformers.LlamaForCausalLM.from_pretrained(self.folder)

    def data(self):
        rows = list(torch.randint(256, (20, 4)))
        return rows[4:], rows[:4]

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss


def save(folder, name="model", width=256):
    safetensors.torch.save_model(layers(width), folder / f"{name}.safetensors")


def fractions(folder, key):
    """Return each rank's figure as a fraction of the model's bytes."""
    size = (folder / "model.safetensors").stat().st_size
    return [json.loads(path.read_text())[key] / size for path in sorted(folder.glob("?.json"))]


def run_and_compare(task, pattern, workers):
    result = weft.run(task, pattern, workers=workers, run_dir=f"{task.folder}/run", **JOB)
    expected = safetensors.torch.load_file(f"{task.folder}/model.safetensors")
    torch.testing.assert_close(final_parameters(result.run_dir), expected, rtol=0, atol=1e-20)
    assert "split_loss" in result.verified["checked"]


def test_each_rank_reads_half_of_a_transformers_model_at_the_start_and_in_a_resume(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 256, "hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 4}
    config = transformers.LlamaConfig(**sizes, num_hidden_layers=4, use_cache=False)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path)
    task = Llama(str(tmp_path))
    run_and_compare(task, weft.Sharded(), 2)
    assert fractions(tmp_path, "read") == pytest.approx([0.5, 0.5], abs=0.02)

    for path in tmp_path.glob("?.json"):
        path.unlink()
    weft.resume(tmp_path / "run", task=task, steps=2)
    assert fractions(tmp_path, "read") == pytest.approx([0.5, 0.5], abs=0.02)


@pytest.mark.parametrize(
    ("pattern", "workers"),
    [
        pytest.param(weft.Sharded(), 2, marks=pytest.mark.ci, id="sharded"),
        pytest.param(weft.Mesh(tensor=2, pipeline=2, schedule="1f1b", microbatches=2), 4, id="tensor x pipeline"),
    ],
)
@pytest.mark.usefixtures("split_finely")
def test_the_weights_are_read_once_and_a_gpu_holds_one_block_besides_its_shards(tmp_path, pattern, workers):
    save(tmp_path)
    run_and_compare(Loaded(str(tmp_path)), pattern, workers)
    block = 1 / 8
    assert sum(fractions(tmp_path, "read")) == pytest.approx(1, abs=0.03)
    if pattern.name == "sharded":
        assert max(fractions(tmp_path, "read")) < 1 / workers + block + 0.01
        assert max(fractions(tmp_path, "peak")) < 1 / workers + block + 0.01
    else:  # the stages of a pipeline depend on measured times
        fullest = re.search(r"The fullest worker holds (\d+)%", (tmp_path / "run" / "plan.json").read_text())
        assert max(fractions(tmp_path, "read")) < int(fullest[1]) / 100 + block + 0.01


def test_a_host_without_room_to_read_ahead_reads_again(tmp_path):
    save(tmp_path)
    run_and_compare(Loaded(str(tmp_path), is_short_of_memory=True), weft.Sharded(), 2)
    assert min(fractions(tmp_path, "read")) > 0.8


@pytest.mark.parametrize("pattern", [weft.Sharded(), PIPELINE], ids=lambda pattern: pattern.name)
def test_a_rank_whose_file_differs_in_single_elements_gets_the_weights_of_rank_0(tmp_path, pattern):
    save(tmp_path)
    state = safetensors.torch.load_file(tmp_path / "model.safetensors")
    for number in range(1, 9):
        state[f"{number}.weight"][77, 5] += 1
    safetensors.torch.save_file(state, tmp_path / "other.safetensors")
    run_and_compare(Loaded(str(tmp_path), "other"), pattern, 2)


def test_a_rank_with_other_shapes_is_named(tmp_path):
    save(tmp_path)
    save(tmp_path, "other", width=200)
    with pytest.raises(WeftError, match="model of rank 1 differs from that of rank 0"):
        run_and_compare(Loaded(str(tmp_path), "other"), weft.Sharded(), 2)
