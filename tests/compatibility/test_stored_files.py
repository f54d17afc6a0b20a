"""The stored files cover every released format, and reveal nothing about the machine that recorded them."""

import re

import pytest
from tests.compatibility.stored import RELEASES

#: A path outside the neutral /home/user, a URL, or a host name in a study or in the lease of a bucket.
LOCAL_NAME = re.compile(
    rb"""(?<![\w.])/(home/(?!user/)|(root|tmp|work|opt|mnt|var|Users)/)[\w/.-]*
    | https?://[\w.-]+
    | (process\ \d+\ on\ |"host":\ ?")(?!host")[\w.-]+""",
    re.VERBOSE,
)


def test_stored_files_contain_no_local_paths_or_host_names():
    files = [path for path in RELEASES.rglob("*") if path.is_file()]
    matches = {str(path.relative_to(RELEASES)): LOCAL_NAME.search(path.read_bytes()) for path in files}
    assert {name: match[0] for name, match in matches.items() if match} == {}


@pytest.mark.parametrize(
    ("files", "content"),
    [
        ("0.1.0-8b96ea8/allreduce/checkpoints/*/manifest.json", b'"weft_checkpoint": 1'),
        ("0.1.0-24115124/sharded/checkpoints/*/manifest.json", b'"weft_checkpoint": 2'),
        ("0.1.0-24115124/frozen/checkpoints/frozen/*.safetensors", b"0.weight"),
        ("0.5.0-a6dd4a1d/sharded/checkpoints/*/manifest.json", b'"weft_checkpoint": 3'),
        ("0.5.0-672ec2a1/stateful/checkpoints/*/task-1.safetensors", b"mean_target"),
        ("0.5.0-672ec2a1/recover-lightning/recovery/*/step-*/worker-0.safetensors", b"model.target"),
        ("0.6.0-c8f07f8b/tables/checkpoints/*/manifest.json", b'"keys":["model.0.weight"'),
        ("0.6.0-c8f07f8b/fitted/config.json", b'"fitted": [\n    "accumulate"'),
        ("0.6.0-c8f07f8b/job/weft/copies/*/origin.json", b'"rendezvous": "stored-job"'),
        ("0.7.0-5cc36fb0/auto/config.json", b'"name": "pipeline"'),
        ("0.7.0-5cc36fb0/outermost/config.json", b'"outermost": "pipeline"'),
        ("0.8.0-cd15b3f6/routed/config.json", b'"experts": 2'),
        ("0.8.0-cd15b3f6/switched/config.json", b'"to": "pipeline"'),
    ],
)
def test_stored_runs_cover_each_checkpoint_format(files, content):
    (path,) = RELEASES.glob(files)
    assert content in path.read_bytes()
