"""The optional members of a task: Weft's defaults for them, and the hooks that a task defines."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from weft.errors import TaskError
from weft.utils.python_versions import annotations_of, signature

T = TypeVar("T")

#: The arguments that Weft passes to each hook.
HOOKS = {
    "train_sampler": ("dataset",),
    "example_length": ("example",),
    "after_update": ("model",),
    "state_dict": (),
    "load_state_dict": ("state",),
}
STATE_HOOKS = ("state_dict", "load_state_dict")


class _Default:
    def __init__(self, member: Any) -> None:
        self.member = member

    def __set_name__(self, base: Any, name: str) -> None:
        self.base = base
        self.name = name

    def __get__(self, task: Any, owner: Any = None) -> Any:
        later_bases = super(self.base, owner if task is None else task)
        if hasattr(later_bases, self.name):
            return getattr(later_bases, self.name)
        if task is None:
            if self.name in annotations_of(owner):  # a dataclass would take the member as the default of its field
                raise AttributeError(f"{owner.__name__}.{self.name} has no default value")
        elif hasattr(owner, "__getattr__"):  # an nn.Module keeps its children outside its __dict__
            try:
                return task.__getattr__(self.name)
            except (AttributeError, KeyError):
                pass
        return self.member.__get__(task, owner)


def default(member: T) -> T:
    """Decorate a method or property of ``Task``, so that any attribute of a task or of its mixins takes precedence."""
    return cast(T, _Default(member))


def find_hook(task: Any, name: str) -> Callable[..., Any] | None:
    """Return the task's hook ``name``, if it has one. Raise TaskError if that does not accept Weft's arguments."""
    method = _own_method(task, name)
    if method is None:
        return None
    try:
        signature(method).bind(*HOOKS[name])
    except TypeError as error:
        raise TaskError(
            f"{type(task).__name__}.{name} cannot be called with ({', '.join(HOOKS[name])}): {error}. Weft calls a "
            f"method of this name as a hook. Rename it if it is not meant for Weft, or else write {_definition(name)}."
        ) from None
    return method


def defined_hooks(task: Any) -> list[str]:
    """Return the names of the task's hooks. Raise TaskError if Weft cannot use one of them."""
    hooks = [name for name in HOOKS if find_hook(task, name) is not None]
    for name, partner in (STATE_HOOKS, STATE_HOOKS[::-1]):
        if name in hooks and partner not in hooks:
            raise TaskError(
                f"{type(task).__name__} defines {name}, but not {partner}. Weft saves and restores a task's state with "
                f"these two hooks. Rename the method if it is not meant for Weft, or else add {_definition(partner)}."
            )
    return hooks


def _definition(hook: str) -> str:
    return f"def {hook}({', '.join(['self', *HOOKS[hook]])})"


def _own_method(task: Any, name: str) -> Callable[..., Any] | None:
    """Return the method that one of the user's classes defines, unless an attribute hides it."""
    if name in getattr(task, "__dict__", ()):
        attribute = vars(task)[name]
        return attribute.call_as_hook if isinstance(attribute, _GuardedHook) else None
    for cls in _user_classes(type(task)):
        if name in vars(cls):
            member = vars(cls)[name]
            if getattr(member, "__module__", "") == "weft.task":  # a subclass has restored the default
                return None
            is_method = isinstance(member, classmethod) or (callable(member) and hasattr(type(member), "__get__"))
            return member.__get__(task, type(task)) if is_method else None
    return None


def own_members(task: Any) -> dict[str, Any]:
    """Return the attributes of the task, and of the classes that the user wrote for it."""
    holders = [*reversed(_user_classes(type(task))), task]
    return {name: member for holder in holders for name, member in vars(holder).items()}


def _user_classes(cls: type) -> list[type]:
    return [each for each in cls.__mro__ if each.__module__ != "weft.task" and not each.__module__.startswith("torch.")]


class _GuardedHook:
    """A stand-in for a task's ``after_update``, which rejects the calls that do not come from Weft."""

    def __init__(self, task: Any) -> None:
        self.__self__ = task
        self.__name__ = "after_update"
        self.__wrapped__ = task.after_update
        self._is_running = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._is_running:  # a hook may be recursive
            raise TaskError(
                f"The task calls {type(self.__self__).__name__}.after_update itself. Weft calls a method of this name "
                "after each update, so it would run twice. Rename it if it is not meant for Weft, or else remove the "
                "call."
            )
        return self.__wrapped__(*args, **kwargs)

    def call_as_hook(self, model: Any) -> Any:
        self._is_running = True
        try:
            return self.__wrapped__(model)
        finally:
            self._is_running = False

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self.__self__, self.__name__)  # ``datasets`` pickles the task to name its cache files


@contextmanager
def guarding_after_update(task: Any) -> Iterator[None]:
    """Make the hook raise TaskError if the user's code calls it, for example from an optimizer."""
    if find_hook(task, "after_update") is None:
        yield
        return
    vars(task)["after_update"] = _GuardedHook(task)
    try:
        yield
    finally:
        vars(task).pop("after_update", None)
