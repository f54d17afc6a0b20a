"""``device_map``, kernels that exist only for GPUs, and the cost of saving a frozen base."""

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import torch
from tests.support.models.quantized import WIDTH, QLora, Quantized, save_llama
from tests.support.new_process import in_new_process
from tests.support.preflight import prepare
from torch import nn

import weft
from weft.comm.link import SoloLink
from weft.config import COMMON_PART
from weft.engine.facts import Casting
from weft.engine.model.batch_placement import place_model
from weft.engine.model.task_device import assign_device
from weft.errors import Incompatible
from weft.resilience.checkpoint import frozen_checksums, store
from weft.resilience.checkpoint.writer import PartWriter

pytestmark = [pytest.mark.gpus(2), pytest.mark.multiprocess]

REMEDY = r'.*device_map=\{"": self.device\}'


@pytest.fixture(autouse=True)
def offline(monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


class Mapped(QLora):
    device_map = {"": 0}

    def model(self):
        import transformers

        return transformers.LlamaForCausalLM.from_pretrained(self.folder, device_map=self.device_map, use_kernels=False)


def try_device_maps():
    with TemporaryDirectory() as folder:
        task = Mapped(folder=save_llama(folder))
        for task.device_map in ("auto", {"model": 0, "lm_head": 1}, {"model": 0, "lm_head": "cpu"}):
            with pytest.raises(Incompatible, match="cuda:" + REMEDY):
                prepare(task, weft.AllReduce(), 2, batch=8)

        quantized = QLora(folder=task.folder)
        assign_device(quantized, torch.device("cuda", 1))
        with pytest.raises(Incompatible, match="onto cuda:1" + REMEDY):
            place_model(quantized.model(), torch.device("cuda", 0), Casting())

    # Other modules are simply moved.
    assert place_model(nn.Linear(2, 2).cuda(1), torch.device("cuda", 0), Casting()).weight.device.index == 0


def test_the_preflight_rejects_a_device_map_with_other_devices():
    pytest.importorskip("accelerate")
    in_new_process(try_device_maps)


def test_a_worker_warns_about_a_device_map_that_names_the_first_gpu(tmp_path):
    pytest.importorskip("accelerate")
    task = Mapped(folder=save_llama(tmp_path / "base"))
    assert weft.run(task, workers=2, batch=8, steps=1, device="cuda", run_dir=tmp_path / "run").steps == 1
    log = (tmp_path / "run" / "logs" / "worker-1.log").read_text()
    assert re.search("onto cuda:0, but this worker's GPU is cuda:1" + REMEDY, log)


class NeedsMoreGpu(Quantized):
    def model(self):
        return nn.Embedding(WIDTH, WIDTH)

    def loss(self, model, batch):
        if not batch.is_cuda:
            raise NotImplementedError("no kernel for CPUs")
        raise torch.OutOfMemoryError("CUDA out of memory.")


def exceed_the_gpu():
    with pytest.raises(NotImplementedError, match=r"ran out of GPU memory \(CUDA out of memory.*accumulate"):
        prepare(NeedsMoreGpu(), weft.Sharded(), 2, batch=8)


def test_a_preflight_that_also_fails_on_the_cpu_reports_the_lack_of_gpu_memory():
    in_new_process(exceed_the_gpu)


def save_frozen_tensors():
    model = {
        "weight": torch.randn(300, 100, device="cuda"),
        "weight.absmax": torch.randn(9, device="cuda").bfloat16(),
        "unaligned": torch.arange(9, dtype=torch.uint8, device="cuda")[1:],
    }
    writer = PartWriter(frozen=["weight", "unaligned"])
    frozen_checksums.CHUNK_WORDS = 1000

    def save(step):
        """Return how many tensors were copied to the host for their checksums."""
        known = {"step": step, "world": 1, "meta": {}}
        with patch.object(frozen_checksums, "pieces_of", wraps=frozen_checksums.pieces_of) as copy:
            saved = store.save_jointly(Path(folder), {COMMON_PART: {"model": model}}, SoloLink(), known, writer)
        found = store.load(saved.path).parts[COMMON_PART]["model"]
        torch.testing.assert_close(found, model, atol=0, rtol=0, check_device=False)
        return copy.call_count

    with TemporaryDirectory() as folder:
        assert [save(1), save(2)] == [3, 0]
        model["weight"].data[-1] = model["weight"][-1].flip(0)  # changes neither the version nor the sum
        assert save(3) == 1
        model["weight.absmax"].data[-1] *= -1
        assert save(4) == 1
        with patch.object(frozen_checksums, "device_hashes", side_effect=torch.OutOfMemoryError):
            assert save(5) == 1  # the tensors that have changed need no checksums


@pytest.mark.ci
def test_unchanged_frozen_tensors_stay_on_the_gpu():
    in_new_process(save_frozen_tensors)
