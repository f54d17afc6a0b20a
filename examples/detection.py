"""Object detection with DETR, measured by COCO's mean average precision.

    weft run examples/detection.py --workers 2 -o clip_norm=0.1

With `--data coco`, it reads coco/annotations/instances_train.json and the images in coco/train/, and likewise for val.
The names may have a suffix, as in train2017. Photos need a pretrained model, as in `-t model=FOLDER -t size=512`.
Many checkpoints on the hub, such as facebook/detr-resnet-50, also need the timm package.

This loss depends on how the batch is divided, which the task declares. DETR averages its box losses over boxes and its
class loss over weighted queries, so no `num_examples` is right for both. As with DistributedDataParallel, several
workers therefore get a slightly different gradient than one.
"""

import contextlib
import io
import math
import random
from pathlib import Path
from typing import Annotated

import numpy as np
import torch
import transformers
from PIL import Image, ImageDraw
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from transformers.image_utils import IMAGENET_DEFAULT_MEAN, IMAGENET_DEFAULT_STD

import weft

COLORS = ["red", "lime", "blue"]


class Scenes(torch.utils.data.Dataset):
    """Each sample has an image or its path, and a list of (class, left, top, width, height) in pixels."""

    def __init__(self, samples, size, augment):
        self.samples = samples
        self.size = size
        self.augment = augment

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        image, objects = self.samples[index]
        if isinstance(image, Path):
            image = Image.open(image).convert("RGB")
        pixels = np.array(image.resize((self.size, self.size))) / 255
        pixels = torch.from_numpy((pixels - IMAGENET_DEFAULT_MEAN) / IMAGENET_DEFAULT_STD).float().permute(2, 0, 1)
        objects = torch.tensor(objects).view(-1, 5)
        boxes = objects[:, 1:] / torch.tensor(image.size * 2)
        boxes[:, :2] += boxes[:, 2:] / 2  # DETR takes the center and the size, from 0 to 1
        if self.augment and random.random() < 0.5:
            pixels = pixels.flip(-1)
            boxes[:, 0] = 1 - boxes[:, 0]
        return pixels, {"class_labels": objects[:, 0].long(), "boxes": boxes}


class Detection(weft.Task):
    defaults = weft.Defaults(batch=32, epochs=10)
    loss_compares_examples = True
    metric_goals = {"map": "max", "map50": "max"}

    def __init__(
        self,
        data: Annotated[str, "a folder in COCO's layout; default: colored ellipses"] = "",
        model: Annotated[str, "a DETR on the Hugging Face hub, or a folder; default: a small new one"] = "",
        size: int = 32,
    ):
        self.folder = data
        self.source = model
        self.size = size

    def data(self):
        if self.folder:
            train, self.classes = read_coco(self.folder, "train")
            validation, _ = read_coco(self.folder, "val", self.classes)
        else:
            train, validation, self.classes = draw_scenes(2560), draw_scenes(200), COLORS
        return Scenes(train, self.size, augment=True), Scenes(validation, self.size, augment=False)

    def collate(self, examples):
        images, labels = zip(*examples, strict=True)
        return {"pixel_values": torch.stack(images), "labels": list(labels)}

    def model(self):
        names = dict(enumerate(self.classes))
        if self.source:
            return transformers.DetrForObjectDetection.from_pretrained(
                self.source, id2label=names, ignore_mismatched_sizes=True
            ).train()
        config = transformers.DetrConfig(
            backbone_config=transformers.ResNetConfig(
                embedding_size=16, hidden_sizes=[32], depths=[1], layer_type="basic", downsample_in_first_stage=True
            ),
            id2label=names,
            num_queries=6,
            d_model=64,
            encoder_layers=1,
            decoder_layers=1,
            encoder_ffn_dim=128,
            decoder_ffn_dim=128,
            dropout=0.0,
            init_std=0.1,
        )
        model = transformers.DetrForObjectDetection(config)
        torch.nn.init.normal_(model.model.query_position_embeddings.weight)  # distinct queries specialize sooner
        return model.requires_grad_()  # transformers freezes the backbone

    def loss(self, model, batch):
        output = model(**batch)
        self.log("giou", output.loss_dict["loss_giou"])
        return output.loss

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=2e-5 if self.source else 2e-3, weight_decay=1e-4)

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 20, total_steps)

    def evaluate(self, model, batch):
        output = model(batch["pixel_values"])
        scores, classes = output.logits.softmax(-1)[..., :-1].max(-1)  # the last class is "no object"
        found = [
            {"class_labels": classes[k], "boxes": output.pred_boxes[k], "scores": scores[k]} for k in range(len(scores))
        ]
        return {"loss": None, "found": weft.PerExample(found), "truth": weft.PerExample(batch["labels"])}

    def summarise(self, totals):
        with contextlib.redirect_stdout(io.StringIO()):  # pycocotools prints its progress
            evaluation = COCOeval(to_coco(totals["truth"]), to_coco(totals["found"]), "bbox")
            if not evaluation.cocoGt.anns:
                return {"map": math.nan, "map50": math.nan}
            evaluation.evaluate()
            evaluation.accumulate()
            evaluation.summarize()
        return {"map": evaluation.stats[0], "map50": evaluation.stats[1]}


def to_coco(images):
    """Index the objects of all images for pycocotools. Relative coordinates give the same overlaps as pixels."""
    annotations = []
    for image_id, objects in enumerate(images):
        for k, (x, y, width, height) in enumerate(objects["boxes"].tolist()):
            annotation = {
                "id": len(annotations) + 1,
                "image_id": image_id,
                "category_id": int(objects["class_labels"][k]),
                "bbox": [x - width / 2, y - height / 2, width, height],
                "area": width * height,
                "iscrowd": 0,
                "score": float(objects["scores"][k]) if "scores" in objects else 1.0,
            }
            annotations.append(annotation)
    coco = COCO()
    coco.dataset = {
        "images": [{"id": k} for k in range(len(images))],
        "categories": [{"id": k} for k in {each["category_id"] for each in annotations}],
        "annotations": annotations,
    }
    coco.createIndex()
    return coco


def read_coco(folder, split, classes=None):
    """Return the samples and the class names. Crowd regions are left out, so a detection in one counts as false."""
    files = list(Path(folder).glob(f"annotations/instances_{split}*.json"))
    if len(files) != 1:
        raise weft.ConfigError(f"{folder!r} needs one file annotations/instances_{split}*.json, but has {len(files)}.")
    with contextlib.redirect_stdout(io.StringIO()):
        coco = COCO(files[0])
    classes = classes or [category["name"] for category in coco.cats.values()]
    labels = {key: classes.index(category["name"]) for key, category in coco.cats.items()}
    images = Path(folder, files[0].stem.removeprefix("instances_"))
    samples = []
    for key, image in coco.imgs.items():
        objects = [
            (labels[each["category_id"]], *each["bbox"]) for each in coco.imgToAnns[key] if not each.get("iscrowd")
        ]
        samples.append((images / image["file_name"], objects))
    return samples, classes


def draw_scenes(count):
    """Draw one or two ellipses on noise. Their color is their class."""
    samples = []
    for _ in range(count):
        image = Image.fromarray(np.random.randint(0, 100, (32, 32, 3), np.uint8))
        objects = []
        for label in np.random.randint(3, size=np.random.randint(1, 3)).tolist():
            width, height = np.random.randint(9, 17, 2).tolist()
            left, top = np.random.randint(33 - width), np.random.randint(33 - height)
            ImageDraw.Draw(image).ellipse((left, top, left + width - 1, top + height - 1), fill=COLORS[label])
            objects.append((label, left, top, width, height))
        samples.append((image, objects))
    return samples
