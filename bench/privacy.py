"""The cost of privacy in federated learning: accuracy, time per DP-SGD step, and traffic of secure aggregation.

    python bench/privacy.py [--quick] [--save]

accuracy  `hospitals` trains with its defaults at each epsilon. Each value is the mean validation accuracy over DEALS
          splits of the records. "alone" also averages over the five hospitals. The noise is unseeded, so runs differ.
step      CPU time of a DP-SGD step on one thread, against Opacus's default mode (hooks, and noise from torch's
          generator). Both get the same Poisson-sampled batches, and they alternate in every round.
secure    One round of secure aggregation without dropouts. The server and all clients take turns on one thread.

The last line is a JSON object with example_epsilon2_accuracy, MODEL_vs_opacus (a speedup, so above 1 favors Weft),
secure_upload_vs_plain and secure_round_s.
"""

from __future__ import annotations

import argparse
import copy
import json
import statistics
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from harness import FIGURES, Sample, machine, peer_python, ratio, run, save
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer

import weft
from weft.data.partition import Indices
from weft.patterns.federated.client.clipped_gradients import ClippedGradients, fastest_method
from weft.privacy.noise import RandomStream
from weft.privacy.secure_sum.client import SecureClient
from weft.privacy.secure_sum.messages import SecureReply, SecureRequest
from weft.privacy.secure_sum.primitives import RingLayout, RingVector, Terms
from weft.privacy.secure_sum.server import secure_sum
from weft.tasks.digits import Digits, DigitsMLP
from weft.tasks.hospitals import NUM_SITES, Hospitals

PICTURE = Path(__file__).parent.parent / "docs" / "images" / "privacy.svg"
EPSILONS, DEALS = (0.5, 1, 2, 4, 8), 4
MODELS = {"linear": Hospitals(), "mlp": DigitsMLP(), "cnn": Digits()}
CLIP, NOISE_MULTIPLIER = 1.0, 1.0
PARAMETERS, CLIENTS = 1_000_000, 10

Say = Callable[[str], None]


def accuracy(deal: int, privacy: weft.Privacy | None, alone: bool) -> float:
    """Return the validation accuracy with all hospitals' records, or the mean over the hospitals training ``alone``."""
    pattern, found = weft.Federated(privacy=privacy) if privacy else weft.AllReduce(), []
    for site in range(NUM_SITES) if alone else [-1]:
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            task = Hospitals(site=site, deal=deal)
            result = weft.run(task, pattern, "inprocess", workers=1, run_dir=folder, save_every=0)
            found.append(result.metrics["accuracy"])
    return statistics.fmean(found)


def measure_accuracy(say: Say, quick: bool) -> dict[str, Any]:
    """Return the accuracy per data split: by arm for the ``baselines``, and by arm and epsilon for the ``curves``."""
    deals = range(1 if quick else DEALS)

    def measure(label: str, privacy: weft.Privacy | None, alone: bool) -> list[float]:
        values = [accuracy(deal, privacy, alone) for deal in deals]
        say(f"    {label:28} {statistics.fmean(values):.3f} [{min(values):.3f}..{max(values):.3f}]")
        return values

    say(f"hospitals, {len(deals)} deal(s): validation accuracy, mean [least..greatest]")
    baselines = {arm: measure(f"{arm}, no privacy", None, arm == "alone") for arm in ("pooled", "alone")}
    curves = {
        arm: {
            str(epsilon): measure(f"{arm}, epsilon {epsilon}", weft.Privacy(level, epsilon), arm == "alone")
            for epsilon in ((2,) if quick else EPSILONS)
        }
        for arm, level in (("example", "example"), ("alone", "example"), ("client", "client"))
    }
    return {"baselines": baselines, "curves": curves}


def time_steps(task: weft.Task, rounds: int, steps: int) -> tuple[str, Sample, Sample]:
    """Return Weft's method for per-example gradients, and the CPU seconds per step of Weft and of Opacus."""
    torch.manual_seed(0)
    train, model, batch, stream = task.data()[0], task.model(), task.defaults.batch, RandomStream()

    def load(indices: Indices) -> list[torch.Tensor]:
        return [tensor.index_select(0, torch.from_numpy(indices)) for tensor in train.tensors]

    peer = GradSampleModule(copy.deepcopy(model))
    peer_optimizer = DPOptimizer(
        task.optimizer(peer.parameters()),
        noise_multiplier=NOISE_MULTIPLIER,
        max_grad_norm=CLIP,
        expected_batch_size=batch,
    )
    gradients = ClippedGradients(task, model, load, CLIP, fastest_method(task, model, load, len(train)))
    optimizer = task.optimizer(model.parameters())

    def weft_step(indices: Indices) -> None:
        sums = gradients(indices)
        stream.add_noise(sums, NOISE_MULTIPLIER * CLIP)
        for p, total in zip(gradients.params.values(), sums, strict=True):
            p.grad = total.div_(batch)
        optimizer.step()

    def opacus_step(indices: Indices) -> None:
        peer_optimizer.zero_grad()
        task.loss(peer, load(indices)).backward()
        peer_optimizer.step()

    times: dict[Callable[[Indices], None], list[float]] = {weft_step: [], opacus_step: []}
    for _ in range(1 + rounds):  # the first round is a warmup
        batches = [stream.poisson_sample(len(train), batch / len(train)) for _ in range(steps)]
        for step, seconds in times.items():
            begun = time.process_time()
            for indices in batches:
                step(indices)
            seconds.append((time.process_time() - begun) / steps)
    return gradients.method, Sample(times[weft_step][1:]), Sample(times[opacus_step][1:])


def secure_round() -> tuple[int, float]:
    """Sum random vectors securely. Return the most bytes that a client uploads, and the CPU seconds of all parties."""
    layout = RingLayout(2, PARAMETERS)  # the two wide elements hold the weight and the loss
    keys = {str(client): ec.generate_private_key(ec.SECP256R1()) for client in range(CLIENTS)}
    terms = Terms({name: key.public_key() for name, key in keys.items()}, CLIENTS // 2 + 1, layout, bytes(32))
    inputs = {name: RingVector(layout, RandomStream().read(layout.nbytes)) for name in keys}
    expected = sum(vector.narrow for vector in inputs.values())
    clients = {name: SecureClient(name, key, terms, lambda name=name: inputs[name]) for name, key in keys.items()}
    uploaded = Counter[str]()

    def ask(requests: Mapping[str, SecureRequest]) -> Iterator[tuple[str, SecureReply]]:
        for name, request in requests.items():
            received = msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=SecureRequest)
            reply = msgspec.msgpack.encode(clients[name].answer(received))
            uploaded[name] += len(reply)
            yield name, msgspec.msgpack.decode(reply, type=SecureReply)

    begun = time.process_time()
    total, _ = secure_sum(terms, ask)
    seconds = time.process_time() - begun
    if not np.array_equal(total.narrow, expected):
        raise SystemExit("The secure sum differs from the plain sum.")
    return max(uploaded.values()), seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one data split, one epsilon, a few steps")
    parser.add_argument("--save", action="store_true", help="write bench/results and docs/images/privacy.svg")
    args = parser.parse_args()
    warnings.filterwarnings("ignore", "With only .* clients per round")  # privacy=client is measured on purpose
    warnings.filterwarnings("ignore", "Full backward hook")  # raised by Opacus's hooks
    torch.set_num_threads(1)
    where, lines, figures = machine(), [], {}
    rounds, steps = (2, 10) if args.quick else (15, 50)

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"DP-SGD, {rounds} rounds of {steps} steps: CPU time per step, median [least..greatest]")
    for name, task in MODELS.items():
        method, own, peer = time_steps(task, rounds, steps)
        speedup = ratio(peer, own)
        figures[f"{name}_vs_opacus"] = round(speedup.median, 2)
        say(
            f"    {name:6} Weft ({method}) {own.text(1e3, ' ms')}, Opacus {peer.text(1e3, ' ms')}, {speedup.text(1, 'x')}"
        )

    sizes, seconds = zip(*(secure_round() for _ in range(rounds)), strict=True)
    figures["secure_upload_vs_plain"] = round(max(sizes) / (4 * PARAMETERS), 4)
    figures["secure_round_s"] = round(Sample(seconds).median, 3)
    say(f"secure aggregation of {PARAMETERS:,} parameters, {CLIENTS} clients, {rounds} rounds")
    say(f"    a client uploads {max(sizes):,} bytes, {figures['secure_upload_vs_plain']}x plain float32")
    say(f"    CPU time per round, of the server and all clients: {Sample(seconds).text(1, ' s', 3)}")

    data = measure_accuracy(say, args.quick)
    figures["example_epsilon2_accuracy"] = round(statistics.fmean(data["curves"]["example"]["2"]), 3)
    if args.save:
        as_json = save("privacy", where, lines, figures | data)
        run([peer_python(), str(FIGURES / "draw_privacy.py"), str(as_json), str(PICTURE)])
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
