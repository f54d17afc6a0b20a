"""Weft's wrappers around other libraries' functions leave no trace when they are removed."""

from contextlib import suppress

import torch.distributed as dist

from weft.user_code.patching import Patches, overriding, wrapped


def test_undo_restores_a_native_method():
    patches = Patches()
    patches.before(dist.ProcessGroup, "size", print)
    patches.undo()
    assert dist.ProcessGroup(dist.HashStore(), 0, 1).size() == 1


class Base:
    def greet(self, name):
        return f"hello {name}"


class Derived(Base):
    pass


def shout(original, *args):
    return original(*args).upper()


def test_an_inherited_method_is_restored_after_an_error():
    with suppress(KeyError), wrapped(Derived, "greet", shout):
        kept = Derived().greet
        assert (kept("you"), Base().greet("you")) == ("HELLO YOU", "hello you")
        raise KeyError
    assert "greet" not in vars(Derived)
    assert kept("you") == "hello you"


def test_undo_keeps_a_wrapper_that_other_code_has_added_since(monkeypatch):
    monkeypatch.setattr(Base, "greet", Base.greet)  # for the cleanup
    with wrapped(Base, "greet", shout):
        ours = Base.greet
        Base.greet = lambda self, name: ours(self, name) + "!"
    assert Base().greet("you") == "hello you!"


def test_overriding_undoes_the_changes_of_the_block_too():
    attributes = {"kept": 1, "replaced": 2}
    with overriding(attributes, {"replaced": 3}):
        assert attributes == {"kept": 1, "replaced": 3}
        attributes["added"] = attributes.pop("kept")
    assert attributes == {"kept": 1, "replaced": 2}
