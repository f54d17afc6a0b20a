"""The gallery's examples for images, at toy size and without downloads."""

import json
import math
import runpy
import sys
from functools import partial

import numpy as np
import pytest
import torch
from PIL import Image
from tests.gallery.harness import EXAMPLES, STEPS, check_auto, check_kill, check_plain_loop, check_sharded, run_example
from tests.support.reference import distance, max_abs_difference
from tests.support.scripts.script_workers import fork_workers, from_source, on_workers, warnings_in

import weft

pytestmark = [pytest.mark.full, pytest.mark.multiprocess]

LIBRARIES = [
    "diffusers.models.unets.unet_2d",
    "pycocotools",
    "sklearn.datasets",
    "transformers.models.detr.modeling_detr",
]
TASKS = {
    "classification": "image_folder.py:Pretrained",
    "detection": "detection.py:Detection",
    "segmentation": "segmentation.py:Segmentation",
    "diffusion": "diffusion.py:Diffusion",
}
#: The randomness of all four tasks is in their training sets, so this subclass reads each example only once.
WITHOUT_RANDOMNESS = """
class Fixed({base}):
    def data(self):
        random.seed(0)
        train, validation = super().data()
        return [train[k] for k in range(len(train))], validation
"""


@pytest.fixture(scope="module", autouse=True)
def libraries():
    for name in LIBRARIES:
        pytest.importorskip(name)
    with weft.warm(LIBRARIES):
        yield


def example(file):
    return runpy.run_path(str(EXAMPLES / file))


def write_coco(folder):
    """Write wide images, with gaps between the categories' IDs, an image without objects, and a crowd."""
    (folder / "annotations").mkdir(parents=True)
    for split, count in [("train2017", 20), ("val2017", 7)]:
        (folder / split).mkdir()
        images = []
        objects = [{"image_id": 1, "category_id": 1, "bbox": [0, 0, 9, 9], "iscrowd": 1}]
        for k, (image, boxes) in enumerate(example("detection.py")["draw_scenes"](count)):
            image.crop((0, 0, 40, 32)).save(folder / split / f"{k}.jpg")
            images.append({"id": k, "file_name": f"{k}.jpg"})
            if k:
                objects += [{"image_id": k, "category_id": 2 * c + 1, "bbox": box, "iscrowd": 0} for c, *box in boxes]
        content = {
            "images": images,
            "annotations": [each | {"id": k, "area": math.prod(each["bbox"][2:])} for k, each in enumerate(objects, 1)],
            "categories": [{"id": 2 * c + 1, "name": name} for c, name in enumerate("rgb")],
        }
        (folder / "annotations" / f"instances_{split}.json").write_text(json.dumps(content))


def write_scans(folder):
    draw = example("segmentation.py")["draw_scan"]
    (folder / "images").mkdir()
    (folder / "masks").mkdir()
    for k in range(25):
        image, mask = draw()
        image.save(folder / "images" / f"{k}.jpg")
        mask.save(folder / "masks" / f"{k}.png")


@pytest.fixture(scope="module")
def options(tmp_path_factory):
    import transformers

    shapes, coco, scans, dino, detr = map(tmp_path_factory.mktemp, ["shapes", "coco", "scans", "dino", "detr"])
    np.random.seed(0)
    torch.manual_seed(0)
    example("image_folder.py")["write_sample"](shapes, per_class=9)
    write_coco(coco)
    write_scans(scans)

    config = transformers.Dinov2Config(hidden_size=16, num_hidden_layers=1, num_attention_heads=2, image_size=28)
    transformers.Dinov2Model(config).save_pretrained(dino)
    (dino / "preprocessor_config.json").write_text(json.dumps({"image_processor_type": "BitImageProcessor"}))
    detection = example("detection.py")["Detection"]()
    detection.classes = ["other", "labels"]
    detection.model().save_pretrained(detr)
    return {
        "classification": {"data": str(shapes), "model": str(dino), "size": 28},
        "detection": {"data": str(coco), "model": str(detr)},
        "segmentation": {"data": str(scans), "size": 18},
        "diffusion": {"data": str(shapes), "size": 4, "width": 8, "sampling_steps": 2},
    }


@pytest.mark.parametrize("field", TASKS)
def test_task_ends_bit_equal_after_a_kill(tmp_path, options, field):
    check_kill(TASKS[field], tmp_path, options[field])


@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize("field", TASKS)
def test_task_under_sharded_equals_allreduce(tmp_path, options, field):
    precision = {"dtype": "float32", "tolerance": 1e-6} if field == "detection" else {}  # it cannot run in float64
    check_sharded(TASKS[field], tmp_path, options[field], **precision)


@pytest.mark.parametrize("field", TASKS)
def test_task_trains_under_auto(tmp_path, options, field):
    check_auto(TASKS[field], tmp_path, options[field])


@pytest.mark.parametrize("field", TASKS)
def test_task_equals_a_plain_loop(tmp_path, options, field):
    file, base = TASKS[field].split(":")
    path = tmp_path / f"fixed_{file}"
    path.write_text((EXAMPLES / file).read_text("utf-8") + WITHOUT_RANDOMNESS.format(base=base), "utf-8")
    if field == "detection":  # its loss cannot be divided, and transformers creates its class weights in float32
        check_plain_loop(f"{path}:Fixed", tmp_path, options[field] | {"model": ""}, workers=1, dtype="float32")
    else:
        check_plain_loop(f"{path}:Fixed", tmp_path, options[field])


@pytest.mark.parametrize(
    ("field", "pattern"),
    [
        ("segmentation", "gossip"),
        ("diffusion", "sharded"),
        ("diffusion", "localsgd"),
    ],
)
def test_second_pattern_trains_on_the_default_data(tmp_path, options, field, pattern):
    without_data = (
        options[field] | {"data": ""} | ({"decay": 0.999} if (field, pattern) == ("diffusion", "sharded") else {})
    )
    result = run_example(TASKS[field], tmp_path / "run", without_data, pattern=pattern)
    assert result.metrics
    assert all(map(math.isfinite, result.metrics.values()))


def test_diffusion_exports_the_average_that_diffusers_computes(tmp_path, options):
    from diffusers import UNet2DModel
    from diffusers.training_utils import EMAModel

    run = tmp_path / "run"
    run_example(TASKS["diffusion"], run, options["diffusion"] | {"decay": 0.25}, save_every=1, keep=STEPS)
    folders = [weft.export(run, "huggingface", tmp_path / str(step), step=step).path for step in range(1, STEPS + 1)]
    expected = UNet2DModel.from_pretrained(folders[0] / "ema")
    average = EMAModel(expected.parameters(), decay=0.25)
    average.optimization_step = 1
    for folder in folders[1:]:
        average.step(UNet2DModel.from_pretrained(folder / "unet").parameters())
    average.copy_to(expected.parameters())

    ema, last = (UNet2DModel.from_pretrained(folders[-1] / name).state_dict() for name in ("ema", "unet"))
    assert max_abs_difference(ema, expected.state_dict()) < 1e-6
    assert max_abs_difference(ema, last) > 1e-4


def test_average_precision_equals_that_of_the_annotation_file(options):
    from pycocotools.coco import COCO
    from pycocotools.cocoeval import COCOeval

    folder = options["detection"]["data"]
    coco = COCO(f"{folder}/annotations/instances_val2017.json")
    task = example("detection.py")["Detection"](folder)
    truth = [labels for _, labels in task.data()[1]]
    # Each detection is a true box that is 1.7 pixels too far to the right.
    shift = torch.tensor([1.7 / 40, 0, 0, 0])
    found = [each | {"boxes": each["boxes"] + shift, "scores": each["boxes"][:, 3]} for each in truth]
    results = [
        each | {"bbox": [each["bbox"][0] + 1.7, *each["bbox"][1:]], "score": each["bbox"][3]}
        for each in coco.anns.values()
        if not each["iscrowd"]
    ]
    expected = COCOeval(coco, coco.loadRes(results), "bbox")
    expected.evaluate()
    expected.accumulate()
    expected.summarize()
    assert 0.3 < expected.stats[0] < 0.9
    assert list(task.summarise({"truth": truth, "found": found}).values()) == pytest.approx(expected.stats[:2])


def test_dice_and_iou_equal_those_of_scikit_learn():
    from sklearn.metrics import f1_score, jaccard_score

    task = example("segmentation.py")["Segmentation"]()
    logits, masks = torch.randn(4, 3, 8, 8), torch.randint(3, (4, 8, 8))
    metrics = task.summarise(task.evaluate(torch.nn.Identity(), (logits, masks)))
    for name, score in [("dice", f1_score), ("iou", jaccard_score)]:
        expected = score(masks.flatten(), logits.argmax(1).flatten(), labels=[1, 2], average="macro")
        assert float(metrics[name]) == pytest.approx(expected)


def test_frechet_distance_of_a_scaled_and_shifted_sample():
    a = torch.randn(50, 4, dtype=torch.float64).cumsum(1)
    a -= a.mean(0)
    torch.testing.assert_close(example("diffusion.py")["frechet_distance"](a, 3 * a + 1), 4 + 4 * a.var(0).sum())


#: A replacement for weft.attach() that leaves a plain single-process script.
NO_WEFT = """from unittest.mock import Mock
run = Mock(device="cpu", prepare=lambda *objects: objects, load=dict)"""


def gan(edits, *arguments):
    source = (EXAMPLES / "scripts" / "gan.py").read_text("utf-8")
    for old, new in edits.items():
        assert source.count(old) == 1
        source = source.replace(old, new)
    sys.argv = ["gan.py", "--epochs", "2", *arguments]
    torch.set_default_dtype(torch.float64)
    return from_source(source + "result = nn.ModuleList([generator, discriminator]).state_dict(), frechet")()


def test_gan_equals_a_plain_loop(tmp_path):
    edits = {"torch.randn(len(real), LATENT, device=run.device)": "real.flatten(1)[:, :LATENT]"}
    weights, frechet = on_workers(partial(gan, edits), tmp_path / "two")[0]
    [expected] = on_workers(partial(gan, edits | {"run = weft.attach()": NO_WEFT}), tmp_path / "plain", 1)
    assert distance(weights, expected[0]) < 1e-9
    assert frechet == pytest.approx(expected[1])


@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_gan_ends_bit_equal_after_a_kill(tmp_path, options, pattern):
    def script(edits):
        return partial(gan, edits, "--data", options["diffusion"]["data"])

    expected, _ = on_workers(script({}), tmp_path / "undisturbed", pattern=pattern)[0]
    assert warnings_in(tmp_path / "undisturbed") == []
    with Image.open(tmp_path / "undisturbed" / "samples.png") as samples:
        assert samples.size == (40, 8)

    kill = {"g_loss.backward()": "g_loss.backward() if epoch == 0 else __import__('signal').raise_signal(9)"}
    statuses, _ = fork_workers(script(kill), tmp_path / "killed", 2, pattern)
    assert -9 in statuses
    resumed = script({"g_loss.backward()": "g_loss.backward(); assert epoch == 1"})
    weights, _ = on_workers(resumed, tmp_path / "killed", pattern=pattern)[0]
    assert max_abs_difference(weights, expected) == 0
