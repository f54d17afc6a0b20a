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

#: What Weft 0.1.0 stored in place of an identity, from the commits in which the task behaved as it does now. These are
#: digests of the task's class or module in a comparison or study, of a run's source, and of a site's task file.
RELEASED_DIGESTS = {
    "Digits 6c51b8ac607658922947c3c79cf8700b": (
        "cc3b0ace20859994",  # class, 2c62a82
        "0476c7f1c076e8aa",  # class, b8def97d, 24115124
        "52685f4cfd39c084",  # module, 2c62a82
        "9c809c612cf6b1af",  # module, b8def97d
        "5d65be8c6f825d11",  # module, 24115124
        "e19e85eb518fae26",  # run, 24115124
        "Digits 56d8f50e60947a6d3d49b7354c16e769",  # site, b8def97d
    ),
    "DigitsMLP 6c51b8ac607658922947c3c79cf8700b": (
        "a9a230c2aefc2575",  # class, 2c62a82
        "6f5e7b084bae56a4",  # class, b8def97d, 24115124
        "52685f4cfd39c084",  # module, 2c62a82
        "9c809c612cf6b1af",  # module, b8def97d
        "5d65be8c6f825d11",  # module, 24115124
        "e19e85eb518fae26",  # run, 24115124
        "DigitsMLP 56d8f50e60947a6d3d49b7354c16e769",  # site, b8def97d
    ),
    "CodeLM 190fb4ff7ccd6524125848355eb74ae1": (
        "026cbe1b83dc23f9",  # class, 2c62a82
        "e7b9e3e8051a53d0",  # class, b8def97d, 24115124
        "a213dafcdb448511",  # module, 2c62a82
        "52a0468ab7412ee3",  # module, b8def97d, 24115124
        "9f79426adf53eb61",  # run, 24115124
    ),
    "Field d17a5024d45afed5f4fbc87382d83d62": (
        "25010e9cd1fe6ae5",  # class, 2c62a82
        "73bb18520a9fb024",  # class, b8def97d, 24115124
        "5dda9902e8a0c2c7",  # module, 2c62a82
        "6a5ad3571954c8ec",  # module, b8def97d
        "a219529da798a192",  # module, 24115124
        "060e95fbd425e81e",  # run, 24115124
        "Field b38cb48a6ca76dfd6580b81c431dff0a",  # site, b8def97d
    ),
    "Fraud a68b68c1d575ea17362665d0696d8ba9": (
        "f380e460f167b0f0",  # class, 2c62a82
        "228bd4b8361164a3",  # class, b8def97d, 24115124
        "d22d0ade8ae76f2d",  # module, 2c62a82
        "be245df2ec30d739",  # module, b8def97d, 24115124
        "743b0ecdaa413c2d",  # run, 24115124
    ),
    "Diabetes 526a9730899e96ac9e8488223597021f": (
        "8e38deadd034b257",  # class, 2c62a82
        "075130735361d43f",  # class, b8def97d, 24115124
        "cb89c0d1a13b1545",  # module, 2c62a82
        "f1c820a22170df22",  # module, b8def97d
        "c4d623473b543fda",  # module, 24115124
        "da32f2947a3094f3",  # run, 24115124
        "Diabetes 149d5c4a70cb8e5ce1127ceb697c239b",  # site, b8def97d
    ),
    "Hospitals 7e34d395eda78ef16ff7153ab9711df9": (
        "9ce90992dc1a4f55",  # class, 2c62a82
        "e6febbf57a09acdb",  # class, b8def97d, 24115124
        "43a189b2aa92d3c0",  # module, 2c62a82
        "1403a18ae7a1a9dc",  # module, b8def97d
        "9f0129e269033ed5",  # module, 24115124
        "3168ec82c07e0e81",  # run, 24115124
        "Hospitals 5567d13eadba6dca0d12d4a7a88f068b",  # site, b8def97d
    ),
    "Keyboard fbacde9f8f35a6fb9769a0ff51779bf3": (
        "3c71660c810c3df7",  # class, 2c62a82
        "4abfcfa184a4bc74",  # class, b8def97d, 24115124
        "5ea20a8e41744201",  # module, 2c62a82
        "a57b6c51fa1e8a7e",  # module, b8def97d, 24115124
        "350742fe5200ad9b",  # run, 24115124
    ),
    "Synthetic 518d9851a0401745dfaac5893787db79": (
        "5ce78b92b06374da",  # class, 2c62a82
        "5f5d991b262392c6",  # class, b8def97d, 24115124
        "85d85347e1b2b1f5",  # module, 2c62a82
        "77ebb1ae9c390de7",  # module, b8def97d, 24115124
        "b750a5dc5638378d",  # run, 24115124
    ),
    "Series c4ce26406c06a14216cf3d2a1e081f42": (
        "d4d1f2039595cc2a",  # class, 2c62a82
        "039cebf38050206c",  # class, b8def97d, 24115124
        "af5ae73e3a6df786",  # module, 2c62a82
        "d4b3731fbc998a0b",  # module, b8def97d, 24115124
        "071f386807001de2",  # run, 24115124
    ),
    "WordVec 56f8a495c3687479d4c23c09ed0c693f": (
        "810afc4bcf6d0eab",  # class, 2c62a82
        "e7095d648bf8fc43",  # class, b8def97d, 24115124
        "4f15e5a60bd00bcc",  # module, 2c62a82
        "9d822f49f9c4636e",  # module, b8def97d, 24115124
        "5bc8e18ec9ab5e36",  # run, 24115124
    ),
    "Recommend 3f7438ea04360a8caa261563c9dcf04d": (
        "83cd5224cd762b80",  # class, 2c62a82
        "2d6cea40cb04d9ea",  # class, b8def97d, 24115124
        "a3bbcd7454d6d8ac",  # module, 2c62a82
        "69dd627ecfe6de26",  # module, b8def97d, 24115124
        "76519df57961266c",  # run, 24115124
    ),
    "Text a74ea219da115e2749fc6fd5027e836f": (
        "6d97538d66cafa57",  # class, 2c62a82
        "dc1338cd2519c4c2",  # class, b8def97d, 24115124
        "494383371ee7ab6f",  # module, 2c62a82
        "5ecf3ac0d69673f7",  # module, b8def97d, 24115124
        "12cc55a0a2c37012",  # run, 24115124
    ),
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


def equivalent_digests(digest: str) -> tuple[str, ...]:
    """Return ``digest``, followed by the digests that earlier releases stored for the same task."""
    if digest not in RELEASED_DIGESTS:
        return (digest,)
    return (digest, *RELEASED_DIGESTS[digest], "")  # 0.1.0 stored "" for a task that was given by its short name
