"""Models that bitsandbytes has quantized, compared with a plain loop. Its kernels compute in float32."""

import importlib.util

import pytest
import safetensors.torch
import torch
from tests.support.models.quantized import TOKENS, WIDTH, QLora, Quantized, save_llama, train_plainly
from tests.support.preflight import prepare
from tests.support.tiers import rest_soak
from torch import nn

import weft
from weft.driver.request import make_config
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.engine.state.model_state import load_weights
from weft.errors import Incompatible
from weft.patterns.model_parallel.preflight import trial_model
from weft.resilience.checkpoint import check_same_model
from weft.testing import kill

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(not importlib.util.find_spec("bitsandbytes"), reason="no bitsandbytes"),
]

JOB = {"workers": 2, "batch": 8}
CPU = torch.device("cpu")


@pytest.fixture(autouse=True, scope="module")
def offline(warm):
    """On some processors, importing bitsandbytes would download a kernel."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("TORCHDYNAMO_DISABLE", "1")  # each process would compile the kernels that are written in PyTorch
        yield


@pytest.fixture
def warm_library(offline):
    with weft.warm(["bitsandbytes"]):
        yield


def run_with_a_kill(task, run, **settings):
    faults = [kill(rank=1, step=3)]
    result = weft.run(task, **JOB, steps=3, save_every=1, faults=faults, restarts=1, run_dir=run, **settings)
    assert "restored_weights" in (run / "events.jsonl").read_text()
    return result


def assert_same(found, expected):
    torch.testing.assert_close(found.state_dict(), expected.state_dict())


@pytest.mark.multiprocess
@pytest.mark.parametrize("bits", rest_soak([4, 8]))
def test_a_layer_survives_a_kill_and_a_resume_although_each_process_builds_another(tmp_path, warm_library, bits):
    task = Quantized(bits, base_seed=None)
    run = tmp_path / "run"
    run_with_a_kill(task, run)
    trained = weft.resume(run, task=task, steps=4).model(task=task)
    expected = task.model()
    expected[1] = trained[1].train()
    assert_same(trained, train_plainly(task, 4, expected))
    exported = safetensors.torch.load_file(weft.export(run).path)
    torch.testing.assert_close(exported, trained.state_dict())


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize("nested", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_qlora_trains_restarts_resumes_and_exports(tmp_path, nested):
    import peft

    task = QLora(nested=nested, folder=save_llama(tmp_path / "base"))
    run = tmp_path / "run"
    run_with_a_kill(task, run)
    expected = train_plainly(task, 4)
    assert_same(weft.resume(run, task=task, steps=4).model(task=task), expected)
    exported = weft.export(run, "huggingface")
    assert not exported.warnings
    assert_same(peft.PeftModel.from_pretrained(task.base(), exported.path), expected)


@pytest.mark.full
def test_a_modified_base_is_exported_in_four_bits(tmp_path):
    import peft

    task = QLora(nested=False, folder=save_llama(tmp_path / "base"), trains_norm=True)
    weft.run(task, cluster="inprocess", workers=1, batch=8, steps=2, run_dir=tmp_path / "run")
    exported = weft.export(tmp_path / "run", "huggingface")
    assert len(exported.warnings) == 1
    assert_same(peft.AutoPeftModelForCausalLM.from_pretrained(exported.path), train_plainly(task, 2))

    half = weft.export(tmp_path / "run", "huggingface", tmp_path / "half", dtype="bfloat16")
    actual = peft.AutoPeftModelForCausalLM.from_pretrained(half.path).get_base_model()
    expected = peft.AutoPeftModelForCausalLM.from_pretrained(exported.path).get_base_model()
    assert actual.dtype == torch.bfloat16
    for name, tensor in expected.state_dict().items():
        assert torch.equal(actual.state_dict()[name], tensor if "base_layer" in name else tensor.bfloat16()), name


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.gpus(2)
def test_qlora_restarts_on_gpus_and_loads_on_the_cpu(tmp_path):
    task = QLora(folder=save_llama(tmp_path / "base"))
    result = run_with_a_kill(task, tmp_path / "run", device="cuda")
    assert not any("libraries again" in log.read_text() for log in (tmp_path / "run" / "logs").iterdir())
    expected = task.loss(train_plainly(task, 3), TOKENS)
    torch.testing.assert_close(task.loss(result.model(task=task), TOKENS), expected, atol=1e-3, rtol=0)


REPLICATED = {
    "ps": weft.ParameterServer(),
    "localsgd": weft.LocalSGD(every=1),
    "gossip": weft.Gossip(),
}


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize("name", rest_soak(REPLICATED))
def test_other_patterns_start_from_another_base_and_resume(tmp_path, warm_library, name):
    parent = weft.run(Quantized(), cluster="inprocess", workers=1, batch=8, steps=1, run_dir=tmp_path / "parent")
    task = Quantized(base_seed=1)
    run = tmp_path / "run"
    weft.run(task, REPLICATED[name], **JOB, steps=2, init_from=parent.run_dir, run_dir=run)
    assert_same(weft.resume(run, task=task, steps=3).model(task=task), train_plainly(Quantized(), 4))


@pytest.mark.full
def test_federated_training_equals_a_plain_loop(tmp_path):
    pattern = weft.Federated(clients=2, rounds=2, local_steps=1)
    result = weft.run(Quantized(), pattern, cluster="inprocess", workers=1, batch=4, run_dir=tmp_path / "run")
    assert_same(result.model(task=Quantized()), train_plainly(Quantized(), 2))


@pytest.mark.parametrize("pattern", [weft.Sharded(), weft.Tensor(), weft.Pipeline()], ids=lambda each: each.name)
def test_patterns_that_split_the_model_reject_it(pattern):
    with pytest.raises(Incompatible, match=r"quantized weight '1.weight'.*--pattern allreduce"):
        prepare(Quantized(), pattern, 2, batch=8)


@pytest.mark.full
def test_a_large_model_is_rejected_with_the_same_reason(tmp_path, monkeypatch):
    monkeypatch.setattr(trial_model, "MAX_WHOLE_BYTES", 0)
    monkeypatch.setattr("tests.support.models.quantized.WIDTH", 256)
    with pytest.raises(Incompatible, match="quantized weight"):
        prepare(QLora(folder=save_llama(tmp_path)), weft.Sharded(), 2, batch=8)


def test_packed_weights_are_not_cast(tmp_path):
    with pytest.raises(Incompatible, match="quant_storage"):
        weft.run(Quantized(storage="bfloat16"), cluster="inprocess", **JOB, dtype="float32", run_dir=tmp_path / "run")


def test_a_weight_and_its_scales_are_loaded_together_or_not_at_all():
    model = Quantized().model().cpu()
    load_weights(model, Quantized(nested=False, base_seed=1).model().cpu().state_dict(), CPU, only_matching=True)
    assert_same(model, Quantized().model().cpu())

    other = Quantized(base_seed=1).model().cpu()
    other[1].weight.quant_state.offset.fill_(0.125)  # shortens the entry that holds it as text
    check_same_model(other.state_dict(), model)
    load_weights(model, other.state_dict(), CPU, only_matching=True)
    assert torch.equal(model(TOKENS), other(TOKENS))


class SavesMore(Quantized):
    def model(self):
        model = nn.Embedding(WIDTH, WIDTH)
        model.register_state_dict_post_hook(lambda module, state, *_: state.update(scale=torch.ones(1)))
        return model


@pytest.mark.parametrize(("task", "warns"), [(SavesMore(), True), (Quantized(), False), (Quantized(8), False)])
def test_the_preflight_finds_a_model_that_cannot_load_its_checkpoint(task, warns):
    config = make_config(task, weft.AllReduce(), "local", {}, {}, 8, 2, partition="shuffle")
    text = " ".join(preflight(PreflightRequest(task, weft.AllReduce(), config)).findings.warnings)
    assert ("cannot load its own checkpoints" in text) == ('"scale"' in text) == warns
