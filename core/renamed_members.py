"""Keeps renamed methods and attributes of subclassable classes working under both names.

A base class defines a member under its new name and is decorated with ``@renamed_members``. Each
subclass may then define it under either name, and gets the other as an alias when it is created.

A class written before a method was renamed may use the new name for something unrelated, such as
its own ``setup(self, boost)``. Python does not record which release a class was written for, so
the first of these rules that applies decides:

1. A member with the old name is the hook.
2. A member with the new name is the hook if it is marked with ``@typing.override``, unless what
   it overrides is unrelated.
3. So is one with exactly the hook's documented parameters. Programs for 0.2 and 0.3 rely on this in
   both directions, so the number of parameters alone cannot decide.
4. Any other member is unrelated and left alone, with a warning if it is a method.

offbeat looks up the hooks of a user's object with ``RenamedMethod.find``.
"""

import inspect
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeVar

from offbeat.core.deprecation import old_names

Class = TypeVar("Class", bound=type)

log = logging.getLogger("offbeat")


@dataclass(frozen=True)
class RenamedMethod:
    """A method with two names.

    Args:
        old: The name in earlier releases.
        new: The current name.
        parameters: Its documented parameters, without ``self``.
    """

    old: str
    new: str
    parameters: tuple[str, ...]

    def find(self, target: object) -> Any:
        """Return this method of any object, including a duck-typed one, or None if it has none."""
        under_old = getattr(target, self.old, None)
        under_new = getattr(target, self.new, None)
        if under_new is None or under_new is under_old:
            return under_old
        if under_old is None:
            return under_new if self._check_override(target, under_new) else None
        if inspect.ismethod(under_new) and under_new == under_old:
            return under_old
        # Rule 1 does not cover the alias that ``link`` made of a method that has been replaced.
        is_alias = getattr(under_old, "__name__", None) == self.new
        return under_new if is_alias and self._is_override(target, under_new) else under_old

    def link(self, cls: type) -> None:
        """Give ``cls`` both names, if it or one of its mixins defines only one."""
        namespaces = [vars(base) for base in cls.__mro__]
        nearest = next(names for names in namespaces if self.old in names or self.new in names)
        if self.old not in nearest:
            if self._check_override(cls, nearest[self.new]):
                self._define(cls, nearest[self.new])
        elif self.new not in nearest:
            inherited = next(names for names in namespaces if self.new in names)
            if inherited[self.new] is inherited.get(self.old):  # otherwise it is unrelated
                self._define(cls, nearest[self.old])

    def forward_unrelated(self, adapter: type, attribute: str) -> None:
        """Let the new name reach an unrelated member of the object in an adapter's attribute."""

        def get_member(instance: object) -> object:
            wrapped = getattr(instance, attribute)
            member = getattr(wrapped, self.new, None)
            is_hook = callable(member) and (
                member == self.find(wrapped) or self._is_override(wrapped, member)
            )
            return getattr(instance, self.old) if member is None or is_hook else member

        setattr(adapter, self.new, property(get_member))

    def _define(self, cls: type, method: object) -> None:
        setattr(cls, self.old, method)
        setattr(cls, self.new, method)

    def matches(self, value: object) -> bool:
        """Return whether ``value`` is a callable with exactly the hook's parameters."""
        function = getattr(value, "__func__", value)
        if not callable(function) or isinstance(function, type):
            return False
        try:
            declared = inspect.signature(function).parameters.values()
        except (TypeError, ValueError):  # built-in functions may have no signature
            return False
        names = (one.name.lstrip("_") for one in declared)
        return tuple(name for name in names if name not in ("self", "cls")) == self.parameters

    def _is_override(self, target: object, member: object) -> bool:
        """Apply rules 2 and 3 to the member that an object or a class has under the new name."""
        if _is_marked(member):
            namespaces = map(vars, _get_class(target).__mro__)
            overridden = [names[self.new] for names in namespaces if self.new in names]
            if all(_is_marked(one) or self.matches(one) for one in overridden):
                return True
        return self.matches(member)

    def _check_override(self, target: object, member: object) -> bool:
        """Return whether a member with the new name is this method, and warn of another method."""
        if self._is_override(target, member):
            return True
        if inspect.isfunction(member) or inspect.ismethod(member):
            _warn_unrelated(_get_class(target).__name__, self)
        return False


@dataclass(frozen=True)
class RenamedAttribute:
    """An attribute or property with two names. It is stored under the old one, a checkpoint key.

    Args:
        old: The name in earlier releases.
        new: The current name.
    """

    old: str
    new: str

    def find(self, target: object) -> Any:
        """Return this attribute of any object, including a duck-typed one, or else None."""
        return getattr(target, self.old if hasattr(target, self.old) else self.new, None)

    def link(self, cls: type) -> None:
        """Store the value that ``cls`` has under the old name, and make the new one an alias."""
        for names in map(vars, cls.__mro__):
            if self.old in names:
                break
            if self.new in names and not isinstance(names[self.new], _AttributeAlias):
                setattr(cls, self.old, names[self.new])
                break
        setattr(cls, self.new, _AttributeAlias(cls, self.old))


class _AttributeAlias:
    """Descriptor that reads and writes the attribute ``name`` of the class ``owner``."""

    def __init__(self, owner: type, name: str) -> None:
        self.owner = owner
        self.name = name

    def __get__(self, instance: object, cls: type) -> object:
        default = getattr(self.owner, self.name)  # not of ``cls``, so that ``super()`` works
        if instance is None:
            return default
        if hasattr(default, "__get__"):  # a property
            return default.__get__(instance, cls)
        return vars(instance).get(self.name, default)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self.name, value)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self.name)


def renamed_members(
    *members: RenamedMethod | RenamedAttribute, wraps: str | None = None
) -> Callable[[Class], Class]:
    """Return a class decorator that links the names of ``members`` in a class and its subclasses.

    Args:
        members: The decorated class defines these under their new names.
        wraps: For an adapter class, the attribute that holds the user's object. The user's code
            then reaches that object's unrelated members through the adapter, too.
    """

    def decorate(base: Class) -> Class:
        own_hook = vars(base).get("__init_subclass__")

        def init_subclass(cls: type, /, **kwargs: object) -> None:
            for member in members:
                member.link(cls)
            if own_hook is None:
                super(base, cls).__init_subclass__(**kwargs)  # type: ignore[arg-type]
            else:
                own_hook.__func__(cls, **kwargs)

        base.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment, method-assign]
        for member in members:
            member.link(base)
            if wraps is not None and isinstance(member, RenamedMethod):
                member.forward_unrelated(base, wraps)
        return base

    return decorate


def _get_class(target: object) -> type:
    return target if isinstance(target, type) else type(target)


def _is_marked(member: object) -> bool:
    """Return whether a method is decorated with ``override``."""
    function = getattr(member, "__func__", member)
    return any(getattr(one, "__override__", None) is True for one in (member, function))


@cache
def _warn_unrelated(class_name: str, method: RenamedMethod) -> None:
    log.warning(
        "offbeat does not call %s.%s, because its parameters are not (%s). If it is meant as that "
        "hook, use those names or mark it with @typing.override.",
        class_name,
        method.new,
        ", ".join(method.parameters),
    )


__getattr__ = old_names(__name__)
