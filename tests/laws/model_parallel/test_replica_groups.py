"""Each parameter's gradient is summed over the link that ``MeshPosition.replicas_of`` gives for it."""

import functools

import pytest
import torch
from tests.support.patterns.split import STEPS, Compressible, train
from tests.support.reference import distance, train_reference

import weft
from weft.comm.link import WrappedLink
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.layout import DATA
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.testing import kill

pytestmark = [pytest.mark.ci, pytest.mark.multiprocess]
SECOND_GROUP = "blocks.2."


class SecondLink(WrappedLink):
    def _intercept(self, name, call, *inputs, output=None):
        return call(*inputs)


class ZeroingLink(WrappedLink):
    def _intercept(self, name, call, *inputs, output=None):
        return call(*(tensor.zero_() for tensor in inputs))


class TwoGroups(Compressible):
    """Gives the parameters of one block a link of their own."""

    link_class = SecondLink

    def model(self):
        second = functools.cache(self.link_class)

        def replicas_of(position, name):
            link = position.link_on(DATA)
            return second(link) if name.startswith(SECOND_GROUP) else link

        MeshPosition.replicas_of = replicas_of
        return super().model()


class ZeroedGroup(TwoGroups):
    link_class = ZeroingLink


def test_a_link_carries_the_gradients_of_its_own_parameters(tmp_path):
    trained = train(tmp_path, ZeroedGroup("plain"), weft.Mesh(data=2), 2)
    initial = train_reference(Compressible("plain"), steps=0, batch=24, run_seed=3)
    for name, values in trained.items():
        assert torch.equal(values, initial[name]) == name.startswith(SECOND_GROUP), name


def test_a_resume_restores_the_codec_state_of_each_group(tmp_path):
    pattern = weft.Mesh(data=2, compress="int8")
    expected = train(tmp_path / "one", Compressible("plain"), pattern, 2)
    with pytest.raises(MemberFailed):
        train(tmp_path / "two", TwoGroups("plain"), pattern, 2, save_every=2, faults=[kill(rank=1, step=4)])
    assert weft.resume(tmp_path / "two", task=TwoGroups("plain")).steps == STEPS
    assert distance(final_parameters(tmp_path / "two"), expected) <= 1e-12
