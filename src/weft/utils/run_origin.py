"""The contents of origin.json, which records how a run was started.

Weft uses this file to restore the working directory and hash seed when a run resumes, and to tell whether an existing
run folder belongs to the current job.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

from weft.utils.run_record import OPTION, RunRecord

HASH_SEED = "PYTHONHASHSEED"
DEFAULT_HASH_SEED = 0  # fixed, so that separately started processes agree and a warm process can serve any run
MAX_HASH_SEED = 2**32 - 1
CLOSE = 1e-5  # relative tolerance for the same sum on another machine or with other threads


class ProcessEnvironment(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the process environment that a task's data may depend on.

    ``hash_seed`` is PYTHONHASHSEED, which determines the order of sets of strings, or None if it is random. ``folder``
    is the working directory, or "" if it is unknown.
    """

    hash_seed: int | None = None
    folder: str = ""


def hash_seed_for(environ: Mapping[str, str]) -> int:
    """Return the hash seed for the processes of a new run. The user's PYTHONHASHSEED takes precedence."""
    given = environ.get(HASH_SEED, "")
    if given == "random":
        return secrets.randbelow(MAX_HASH_SEED + 1)
    return int(given) if given.isdecimal() else DEFAULT_HASH_SEED


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """A fingerprint of a training example, which is used to detect that the data has changed.

    Floating-point values are compared with a tolerance, so they are summed instead of hashed.

    Attributes:
        exact: A hash of everything except the floating-point values, or "" if the example differs on every access.
        total: A weighted sum of the floating-point values.
        size: The same weighted sum of their absolute values, which scales the tolerance.
    """

    exact: str = ""
    total: float = 0.0
    size: float = 0.0

    def equals(self, other: Sample) -> bool:
        return self.exact == other.exact and abs(self.total - other.total) <= CLOSE * max(self.size, other.size)


def differing(then: Sequence[Sample], now: Sequence[Sample]) -> tuple[int, int]:
    """Compare two lists of fingerprints, and return how many examples differ and how many could be compared."""
    pairs = [(a, b) for a, b in zip(then, now) if a.exact and b.exact]
    return sum(not a.equals(b) for a, b in pairs), len(pairs)


class DivisionFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker needs to repeat the comparison of a local batch with its parts."""

    examples: int  # the most that have fit in a forward pass
    random_layers: list[str] = []  # the classes of the modules that must leave training mode
    dtype: str = "float32"  # the least precise one in the loss
    computes_gradients: bool = False  # the loss does so itself, and needs its activations


class LossWeighting(msgspec.Struct, frozen=True, kw_only=True):
    """How the losses of a batch's parts add up to that of the batch. See engine/step/loss_weigher.py."""

    #: A mean over what ``Task.num_examples`` counts, a mean over the labels of a cross-entropy, or a sum over examples.
    kind: Literal["examples", "labels", "sum"] = "examples"
    index: int = 0  # of that cross-entropy, among those that one call of the loss averages
    labels_per_example: float = 1.0  # in the trial step, counted with their class weights
    has_class_weights: bool = False
    is_uneven: bool = False  # a mean over examples is known to give another result


class ProbeResults(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the preflight's slow probes, which a resume of unchanged code reuses."""

    key: str = ""  # a digest of what they depend on besides the code, or "" if they must not be stored
    about_loss: str = ""
    warns_of_loss: bool = False
    couples_examples: bool | None = None
    needs_fixed_validation: bool = False
    is_divisible: bool = False  # see ``Facts``
    division: DivisionFacts | None = None
    weighting: LossWeighting = LossWeighting()
    unchecked: dict[str, str] | None = None  # see ``Facts``; None if an earlier version stored the results
    warnings: list[str] = []
    notes: list[str] = []
    least_examples: int = 1


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of the job that started a run, which is used to recognize a restart of the same job.

    Attributes:
        agents: The IDs of torchrun's agent processes, one per host. They survive a restart of the workers.
        rendezvous: The --rdzv-id that the user passed to torchrun, or else ``job_id``.
        job_id: The value of WEFT_JOB_ID, or "" if it is unset or was not stored.
        batch_job: The scheduler's job ID, which stays the same when the job is requeued.
        requeued: How many times the job was requeued.
        number: 1 for the first run that the program starts, 2 for the second, and so on.
    """

    agents: tuple[str, ...] = ()
    rendezvous: str = ""
    job_id: str = ""
    batch_job: str = ""
    requeued: int = 0
    number: int = 1

    @property
    def has_identity(self) -> bool:
        return bool(self.rendezvous or self.batch_job)

    def has_identity_of(self, before: Launch) -> bool:
        """Return True if both launches have the same Slurm job, --rdzv-id or WEFT_JOB_ID."""
        if self.rendezvous or before.rendezvous:  # the user's own ID tells runs within a Slurm job apart
            return (self.number, self.rendezvous) == (before.number, before.rendezvous)
        return bool(self.batch_job) and (self.number, self.batch_job) == (before.number, before.batch_job)

    def is_restart_of(self, before: Launch, finished: bool) -> bool:
        """Return True if this launch is a restart of ``before``.

        If the run has ``finished``, an equal --rdzv-id is not sufficient, because users reuse one id for many runs.
        """
        if self.number != before.number:
            return False
        restarted = bool(set(self.agents) & set(before.agents))
        requeued = bool(self.batch_job) and self.batch_job == before.batch_job and self.requeued > before.requeued
        relaunched = bool(self.rendezvous) and self.rendezvous == before.rendezvous and not finished
        return restarted or requeued or relaunched


class TaskInstance(msgspec.Struct, frozen=True, kw_only=True):
    """A description of a task that was passed as an instance.

    Attributes:
        options: The constructor's arguments that it stores as attributes, as in ``RunRecord.task_options``.
        attributes: Its other attributes, in the same form.
        fingerprint: A digest of all attributes, including tensors and other objects that have no plain value.
    """

    options: dict[str, Any] = {}
    attributes: dict[str, Any] = {}
    fingerprint: str = ""


class RunContent(msgspec.Struct, frozen=True, kw_only=True):
    """What a run trains. A restarted job compares it with what its command would train now.

    Attributes:
        values: Options, hyperparameters and sizes, by name.
        samples: Fingerprints of the data and the model, by name. One that depends on the machine has a digest of that
            machine after an "@" in its name, so that it is only compared there.
        unknown: The reason why a part cannot be compared, by name.
        fitted: The settings that Weft had to change for the task to fit in memory.
        libraries: The versions of the libraries that have loaded the data.
    """

    values: dict[str, Any] = {}
    samples: dict[str, list[Sample]] = {}
    unknown: dict[str, str] = {}
    fitted: dict[str, Any] = {}
    libraries: dict[str, str] = {}


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """A record of how a run was started, stored in the run folder.

    Attributes:
        begun_by: The launch that started the run, or that last restarted it with the same command.
        command: The settings of that command, by name. No resume changes them.
        content: What that command trained at first. It is None for a run of an earlier version.
        changed_content: What it trained after the latest restart that found a difference, if there was one.
        data: The data of the latest start or resume. It is None for a live source, or a run of an earlier version.
        resumed_by: The launch of the latest `weft resume`.
        stage: A digest of the latest `weft resume` that set the run's length, or "" before the first one.
        stage_results: The result of each earlier stage, which a restarted job gets when it repeats that command.
        surroundings: The working directory and hash seed of the run's processes.
        samples: Fingerprints of some training examples, for detecting changed data.
        id: A random identifier, which a copy of the run shares.
        sources: The digests of the user's source files at the latest start or resume, by path.
        task_instance: That command's task, if it was passed as an instance in a job with an identity.
        record: What the run trains. It is empty for a run of an earlier version.
        initial_values: Digests of the values with which that task builds its model, by name.
        revisions: For each resume that changed hyperparameters, their names. A checkpoint stores how many revisions it
            includes, so the later ones apply whenever it is loaded.
        stand_in: Describes a user's pattern, so that readers need not import it. It is empty for a built-in one.
        probes: What the latest preflight found out about the code in ``sources``.
    """

    begun_by: Launch | None = None
    command: dict[str, str] = {}
    content: RunContent | None = None
    changed_content: RunContent | None = None
    data: RunContent | None = None
    resumed_by: Launch | None = None
    stage: str = ""
    stage_results: dict[str, dict[str, Any]] = {}
    surroundings: ProcessEnvironment = ProcessEnvironment()
    samples: list[Sample] = []
    id: str = ""
    sources: dict[str, str] = {}
    task_instance: TaskInstance | None = None
    record: RunRecord = RunRecord()
    initial_values: dict[str, str] = {}
    revisions: list[list[str]] = []
    stand_in: dict[str, Any] = {}
    probes: ProbeResults | None = None

    def with_job_of(self, other: Origin) -> Origin:
        """Take what identifies the job from ``other``. The peers of a run each have their own."""
        names = ["begun_by", "command", "content", "changed_content", "task_instance"]
        names += ["resumed_by", "stage", "stage_results"]
        return msgspec.structs.replace(self, **{name: getattr(other, name) for name in names})

    @property
    def revised(self) -> frozenset[str]:
        """The names of all hyperparameters that a resume has changed."""
        return changed_since(self.revisions, 0)

    @property
    def has_other_options(self) -> bool:
        """Whether a resume has changed the task options of the first command."""
        return any(name.startswith(OPTION) for name in self.revised)

    @property
    def first_result(self) -> dict[str, Any] | None:
        """The result of the first command, if the run has since been extended with other task options."""
        return self.stage_results.get("") if self.has_other_options else None

    @property
    def is_of_instance(self) -> bool:
        return "arguments" in self.command  # see ``command_of``


def changed_since(revisions: list[list[str]], revision: int) -> frozenset[str]:
    """Return the names of the hyperparameters that changed after a checkpoint was saved at ``revision``."""
    return frozenset(name for names in revisions[revision:] for name in names)
