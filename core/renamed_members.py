"""Keeps renamed methods and attributes of subclassable classes working under both names.

After ``@renamed_members(Rename("meet", "setup", ("topology", "task")))`` on a base class:

* Both names can be called, and a subclass may override either one. ``super()`` works with both.
* Values are stored under the old name, so checkpoint keys do not change.
* A class written before the rename may use the new name for something unrelated. Its own code
  keeps seeing that member, while offbeat keeps seeing the renamed one.

A member with the new name counts as an override if it has the documented parameter names and its
class does not also define the old name. Otherwise it counts as unrelated.
"""

import inspect
import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from types import FrameType
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

Class = TypeVar("Class", bound=type)

log = logging.getLogger("offbeat")
MISSING: Any = object()


@dataclass(frozen=True)
class Rename:
    """One renamed member.

    Args:
        old: The name in earlier releases.
        new: The current name.
        parameters: The method's parameter names, without ``self``. None stands for an attribute
            whose value is a list or tuple of strings.
    """

    old: str
    new: str
    parameters: tuple[str, ...] | None

    def matches(self, value: object) -> bool:
        """Return whether ``value``, found under the new name, implements this member."""
        if self.parameters is None:
            if isinstance(value, list | tuple):
                return all(isinstance(item, str) for item in value)
            return isinstance(value, property)
        function = getattr(value, "__func__", value)
        if not inspect.isfunction(function):
            return False
        return _list_parameters(function) == self.parameters

    def find(self, target: object) -> Any:
        """Return this member of any object, including a duck-typed one, or None if it has none."""
        if hasattr(target, self.old):
            return getattr(target, self.old)
        value = getattr(target, self.new, None)
        if self.matches(value):
            return value
        if inspect.ismethod(value):
            _warn_unrelated(type(target).__name__, self)
        return None


def renamed_members(*renames: Rename, wraps: str | None = None) -> Callable[[Class], Class]:
    """Return a class decorator that links the old and new names in a class and its subclasses.

    Args:
        renames: The renamed members. The decorated class defines them under their new names.
        wraps: For an adapter class, the attribute that holds the adapted object. The user's code
            then also reaches that object's unrelated members through the adapter.
    """

    def decorate(base: Class) -> Class:
        inherited_hook = vars(base).get("__init_subclass__")

        def init_subclass(cls: type, /, **kwargs: Any) -> None:
            if inherited_hook is None:
                super(base, cls).__init_subclass__(**kwargs)  # type: ignore[arg-type]
            else:
                inherited_hook.__func__(cls, **kwargs)
            for rename in renames:
                _link(cls, rename)

        base.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment, method-assign]
        for rename in renames:
            _link(base, rename)
            if wraps is not None:
                setattr(base, rename.new, _NewName(base, rename, wraps=wraps))
        return base

    return decorate


def _list_parameters(function: Callable[..., object]) -> tuple[str, ...]:
    names = (name.lstrip("_") for name in inspect.signature(function).parameters)
    return tuple(name for name in names if name not in ("self", "cls"))


@cache
def _warn_unrelated(class_name: str, rename: Rename) -> None:
    log.warning(
        "offbeat does not call %s.%s, because its parameters are not (%s). Use those names if it "
        "is meant as that hook.",
        class_name,
        rename.new,
        ", ".join(rename.parameters or ()),
    )


def _link(cls: type, rename: Rename) -> None:
    """Store the member that ``cls`` defines under the old name, and serve it under the new one."""
    definitions = []  # of the class itself, and of mixins that come before its linked bases
    for owner in cls.__mro__:
        if isinstance(vars(owner).get(rename.new), _NewName):
            break
        definitions.append(vars(owner))
    if not any(rename.old in names or rename.new in names for names in definitions):
        return
    unrelated = MISSING
    for names in definitions:
        if rename.new not in names:
            if rename.old in names:
                break
            continue
        value = names[rename.new]
        if rename.old not in names and rename.matches(value):
            setattr(cls, rename.old, value)
        else:
            unrelated = value
            if rename.old not in names and inspect.isfunction(value):
                _warn_unrelated(cls.__name__, rename)
        break
    descriptor = _NewName(cls, rename)
    if unrelated is not MISSING:
        descriptor.unrelated = (unrelated,)
    setattr(cls, rename.new, descriptor)


def _is_called_by_offbeat() -> bool:
    """Return whether the attribute access in progress comes from offbeat's own code."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_code.co_name == "__getattr__":  # a forwarding wrapper
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__", "").split(".")[0] == "offbeat"


def _bind(value: Any, instance: object, cls: type) -> Any:
    return value.__get__(instance, cls) if hasattr(type(value), "__get__") else value


class _NewName:
    """The descriptor behind a member's new name in the class ``owner``."""

    def __init__(self, owner: type, rename: Rename, wraps: str | None = None) -> None:
        self.owner = owner
        self.rename = rename
        self.wraps = wraps
        self.unrelated: tuple[Any, ...] = ()  # the owner's unrelated member, if it has one
        self._is_alias: WeakKeyDictionary[type, bool] = WeakKeyDictionary()  # by class

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the cache, whose weak references would stop a subclass from being pickled."""
        return vars(self) | {"_is_alias": {}}

    def __get__(self, instance: object, cls: type) -> Any:
        is_alias = self._is_alias.get(cls)
        if is_alias is None:
            is_alias = self._is_alias[cls] = self._check_alias(cls)
        is_shadowed = self.rename.new in getattr(instance, "__dict__", ())
        if is_alias and not is_shadowed:  # the usual case, kept fast
            return getattr(cls if instance is None else instance, self.rename.old)
        unrelated = self._find_unrelated(instance, cls)
        if unrelated is not MISSING and not _is_called_by_offbeat():
            return unrelated()
        old = self.rename.old
        attributes = getattr(instance, "__dict__", {})
        if old in attributes:
            return attributes[old]
        for base in self._list_bases(cls):
            if old in vars(base):
                return _bind(vars(base)[old], instance, cls)
        raise AttributeError(self.rename.new)

    def __set__(self, instance: object, value: object) -> None:
        unrelated = self._find_in_classes(type(instance))
        if hasattr(type(unrelated), "__set__"):
            unrelated.__set__(instance, value)
        elif unrelated is MISSING and self.rename.matches(value):
            setattr(instance, self.rename.old, value)
        else:
            vars(instance)[self.rename.new] = value

    def __delete__(self, instance: object) -> None:
        name = self.rename.new if self.rename.new in vars(instance) else self.rename.old
        if vars(instance).pop(name, MISSING) is MISSING:
            raise AttributeError(self.rename.new)

    def _check_alias(self, cls: type) -> bool:
        """Return whether the new name simply means the old one, and not through ``super()``."""
        first = next(
            vars(base)[self.rename.new] for base in cls.__mro__ if self.rename.new in vars(base)
        )
        return first is self and self.wraps is None and self._find_in_classes(cls) is MISSING

    def _list_bases(self, cls: type) -> tuple[type, ...]:
        """Return the classes to search. Starting at the owner makes ``super()`` work."""
        return cls.__mro__[cls.__mro__.index(self.owner) :]

    def _find_in_classes(self, cls: type) -> Any:
        for base in self._list_bases(cls):
            descriptor = vars(base).get(self.rename.new)
            if isinstance(descriptor, _NewName) and descriptor.unrelated:
                return descriptor.unrelated[0]
        return MISSING

    def _find_unrelated(self, instance: object, cls: type) -> Any:
        """Return a function that reads the user's unrelated member, or MISSING if there is none."""
        name = self.rename.new
        attributes = getattr(instance, "__dict__", {})
        if name in attributes:
            return lambda: attributes[name]
        if self.wraps in attributes:
            return self._find_in_wrapped(attributes[self.wraps])
        value = self._find_in_classes(cls)
        return MISSING if value is MISSING else lambda: _bind(value, instance, cls)

    def _find_in_wrapped(self, wrapped: object) -> Any:
        name = self.rename.new
        value = inspect.getattr_static(wrapped, name, MISSING)
        if isinstance(value, _NewName):
            return value._find_unrelated(wrapped, type(wrapped))
        if value is MISSING or (
            self.rename.matches(value) and not hasattr(wrapped, self.rename.old)
        ):
            return MISSING
        return lambda: getattr(wrapped, name)
