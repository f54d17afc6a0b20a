"""The identities of the built-in tasks, which take the place of a digest of their source.

An identity is an opaque string. It stays the same when a task's file is edited, and must be replaced when the task's
data, initial model, loss, optimizer or default options change. ``tests/tasks/test_identity.py`` checks this.
"""

from __future__ import annotations

from weft.tasks import TASKS

#: By import path. These are the digests that sites of commit 24115124 expect, so those can join a newer server.
IDENTITIES = {
    "weft.tasks.digits:Digits": "Digits 6c51b8ac607658922947c3c79cf8700b",
    "weft.tasks.digits:DigitsMLP": "DigitsMLP 6c51b8ac607658922947c3c79cf8700b",
    "weft.tasks.codelm:CodeLM": "CodeLM 190fb4ff7ccd6524125848355eb74ae1",
    "weft.tasks.field:Field": "Field d17a5024d45afed5f4fbc87382d83d62",
    "weft.tasks.fraud:Fraud": "Fraud a68b68c1d575ea17362665d0696d8ba9",
    "weft.tasks.diabetes:Diabetes": "Diabetes 526a9730899e96ac9e8488223597021f",
    "weft.tasks.hospitals:Hospitals": "Hospitals 7e34d395eda78ef16ff7153ab9711df9",
    "weft.tasks.keyboard:Keyboard": "Keyboard fbacde9f8f35a6fb9769a0ff51779bf3",
    "weft.tasks.synthetic:Synthetic": "Synthetic 518d9851a0401745dfaac5893787db79",
    "weft.tasks.series:Series": "Series c4ce26406c06a14216cf3d2a1e081f42",
    "weft.tasks.wordvec:WordVec": "WordVec 56f8a495c3687479d4c23c09ed0c693f",
    "weft.tasks.recommend:Recommend": "Recommend 3f7438ea04360a8caa261563c9dcf04d",
    "weft.tasks.text:Text": "Text a74ea219da115e2749fc6fd5027e836f",
}


def identity_of(task: object) -> str:
    """Return the identity of a built-in task, or "" for any other task, including a subclass of a built-in one.

    ``task`` is an instance, or a name as in ``weft run``: "fraud", "weft.tasks.fraud:Fraud" or "weft.tasks.fraud".
    """
    if not isinstance(task, str):
        return IDENTITIES.get(f"{type(task).__module__}:{type(task).__qualname__}", "")
    if task in TASKS:
        return IDENTITIES[TASKS[task].target]
    module, _, name = task.partition(":")
    if name:
        return IDENTITIES.get(task, "")
    found = [identity for target, identity in IDENTITIES.items() if target.startswith(f"{module}:")]
    return found[0] if len(found) == 1 else ""
