"""How a safeguard is taken out of the running process, and put back.

A mutation names a function, method, property or attribute of the product, and says how it misbehaves. With `within`, it
does so only for that function's own calls, reads or writes, including those of its comprehensions and inner functions.

No source text is matched, so rewording a line breaks nothing. A function that is gone fails the catalogue's import.
`taken_out` checks all other names, because a mutation that misses its target would do nothing, and one that raises an
AttributeError would pass for a finding.
"""

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import KW_ONLY, dataclass
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from types import CodeType, FrameType, ModuleType
from typing import Any
from unittest.mock import patch

Function = Callable[..., Any]
Within = Function | property | tuple[Function | property, ...]
# An object, the name of one of its attributes, and what is put there.
Patch = tuple[object, str, object]


class SafeguardMovedError(Exception):
    """What a mutation names is not there. Take the safeguard out where it is now, or say why it is gone."""


@dataclass(frozen=True, slots=True)
class _OfFunction:
    """right: a function, method or property that the product uses."""

    right: Function | property
    _: KW_ONLY
    within: Within = ()

    def misbehave(self, right: Function, /, *args: object, **kwargs: object) -> object:
        raise NotImplementedError

    def check(self, right: Function) -> None:
        """Raises SafeguardMovedError."""

    def patches(self) -> list[Patch]:
        right = _plain(self.right)
        self.check(right)
        callers, misbehave = _callers(self.within, right.__name__), self.misbehave

        def mutant(*args: object, **kwargs: object) -> object:
            frame = sys._getframe(1)
            # The simulator overrides some methods to watch them, and passes each call on.
            if _is_in(frame, callers) or (frame.f_code.co_name == right.__name__ and _is_in(frame.f_back, callers)):
                return misbehave(right, *args, **kwargs)
            return right(*args, **kwargs)

        class_name, _, name = right.__qualname__.rpartition(".")
        if not class_name:
            modules = [_module(caller) for caller in _each(self.within)] or _product()
            return [(module, name, mutant) for module in dict.fromkeys(modules) if vars(module).get(name) is right]
        owner = getattr(_module(right), class_name)
        kind = type(vars(owner)[name])
        return [(owner, name, kind(mutant) if kind in (property, classmethod, staticmethod) else mutant)]


@dataclass(frozen=True, slots=True)
class Returns(_OfFunction):
    """It does nothing, and returns this value. As a checksum, `unittest.mock.ANY` matches whatever is stored."""

    value: object

    def misbehave(self, right: Function, /, *args: object, **kwargs: object) -> object:
        return AtOnce(self.value) if inspect.iscoroutinefunction(right) else self.value


@dataclass(frozen=True, slots=True)
class Skipped(Returns):
    """It does nothing."""

    value: None = None


@dataclass(frozen=True, slots=True)
class Given(_OfFunction):
    """It gets these arguments, whatever its caller passes for them."""

    arguments: dict[str, object]

    def misbehave(self, right: Function, /, *args: object, **kwargs: object) -> object:
        call = _signature(right).bind(*args, **kwargs)
        call.arguments.update(self.arguments)
        return right(*call.args, **call.kwargs)

    def check(self, right: Function) -> None:
        if unknown := self.arguments.keys() - _signature(right).parameters.keys():
            raise SafeguardMovedError(f"{right.__qualname__} has no parameter {min(unknown)}")


@dataclass(frozen=True, slots=True)
class Instead(_OfFunction):
    """`wrong` is called in its place, with the same arguments."""

    wrong: Function

    def misbehave(self, right: Function, /, *args: object, **kwargs: object) -> object:
        return self.wrong(*args, **kwargs)

    def check(self, right: Function) -> None:
        _check_parameters(self.wrong, right)
        _check_private_names(self.wrong, _module(right))


@dataclass(frozen=True, slots=True)
class Around(_OfFunction):
    """`wrong` is called in its place, with the right function and then the same arguments."""

    wrong: Function

    def misbehave(self, right: Function, /, *args: object, **kwargs: object) -> object:
        return self.wrong(right, *args, **kwargs)

    def check(self, right: Function) -> None:
        _check_parameters(partial(self.wrong, right), right)
        _check_private_names(self.wrong, _module(right))


@dataclass(frozen=True, slots=True)
class _OfAttribute:
    """name: of a field, a property, or an attribute that the constructor of `owner` sets."""

    owner: type
    name: str
    _: KW_ONLY
    within: Within = ()

    def accessors(self) -> tuple[Function, Function]:
        """How the attribute is rightly read and written."""
        name, descriptor = self.name, inspect.getattr_static(self.owner, self.name, None)
        if inspect.isdatadescriptor(descriptor):
            return descriptor.__get__, descriptor.__set__
        constructor = self.owner.__init__
        if not inspect.isfunction(constructor) or name not in constructor.__code__.co_names:
            raise SafeguardMovedError(f"{self.owner.__name__} has no attribute {name}")
        return lambda instance: vars(instance)[name], lambda instance, value: vars(instance).update({name: value})


@dataclass(frozen=True, slots=True)
class ReadAs(_OfAttribute):
    """Reading it gives `wrong(instance)`. With `within`, `wrong` itself can read the true value."""

    wrong: Function

    def patches(self) -> list[Patch]:
        (read, write), callers = self.accessors(), _callers(self.within, self.name)
        _check_private_names(self.wrong, _module(self.owner))

        def mutant(instance: object) -> object:
            return self.wrong(instance) if _is_in(sys._getframe(1), callers) else read(instance)

        return [(self.owner, self.name, property(mutant, write))]


@dataclass(frozen=True, slots=True)
class Unwritten(_OfAttribute):
    """Assigning to it does nothing."""

    def patches(self) -> list[Patch]:
        (read, write), callers = self.accessors(), _callers(self.within, self.name)

        def mutant(instance: object, value: object) -> None:
            if not _is_in(sys._getframe(1), callers):
                write(instance, value)

        return [(self.owner, self.name, property(read, mutant))]


Mutation = Returns | Given | Instead | Around | ReadAs | Unwritten


@dataclass(frozen=True, slots=True)
class AtOnce:
    """Awaiting it gives the value, without a turn of the event loop."""

    value: object = None

    def __await__(self) -> Iterator[None]:
        yield from ()
        return self.value


@contextmanager
def taken_out(mutations: Sequence[Mutation]) -> Iterator[None]:
    """Have this process misbehave as the mutations say, until the block ends. Raises SafeguardMovedError."""
    patches = [one for mutation in mutations for one in mutation.patches()]
    assert len({(owner, name) for owner, name, _ in patches}) == len(patches), "one mutation for each name"
    with ExitStack() as stack:
        for owner, name, mutant in patches:
            stack.enter_context(patch.object(owner, name, mutant, create=True))
        yield


def _plain(function: Function | property) -> Function:
    """The function behind a property or a class method."""
    return function.fget if isinstance(function, property) else getattr(function, "__func__", function)


def _each(within: Within) -> list[Function]:
    return [inspect.unwrap(_plain(one)) for one in (within if isinstance(within, tuple) else (within,))]


def _module(item: Function) -> ModuleType:
    return sys.modules[item.__module__]


def _product() -> list[ModuleType]:
    """The simulator is left out: its checks keep the right functions."""
    return [module for name, module in sys.modules.items() if name.startswith("raftpay.") and ".sim." not in name]


def _codes(code: CodeType) -> Iterator[CodeType]:
    """This one, and all that are defined inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)


def _names(code: CodeType) -> set[str]:
    """Of the attributes and globals that it uses."""
    return {name for inner in _codes(code) for name in inner.co_names}


def _callers(within: Within, name: str) -> set[int]:
    """The ids of the code for which a name misbehaves; none for all code. Raises SafeguardMovedError."""
    for caller in _each(within):
        if name not in _names(caller.__code__):
            raise SafeguardMovedError(f"{caller.__qualname__} does not use {name}")
    return {id(code) for caller in _each(within) for code in _codes(caller.__code__)}


def _is_in(frame: FrameType, callers: set[int]) -> bool:
    return not callers or id(frame.f_code) in callers


_signature = cache(inspect.signature)


def _check_parameters(wrong: Function, right: Function) -> None:
    parameters = _signature(right).parameters.values()
    positional = [None for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    try:
        inspect.signature(wrong).bind(
            *positional, **{one.name: None for one in parameters if one.kind is one.KEYWORD_ONLY}
        )
    except TypeError as error:
        raise SafeguardMovedError(f"{right.__qualname__} has other parameters than its mutation: {error}") from error


@cache
def _names_in(module: ModuleType) -> set[str]:
    return _names(SourceFileLoader(module.__name__, module.__file__).get_code(module.__name__))


def _check_private_names(wrong: Function, module: ModuleType) -> None:
    """They must be known in that module, or in the module of a class that `wrong` names."""
    names = _names(wrong.__code__)
    classes = [item for name in names if isinstance(item := wrong.__globals__.get(name), type)]
    private = {name for name in names if name.startswith("_") and name not in wrong.__globals__}
    if unknown := private.difference(*map(_names_in, (module, *map(_module, classes)))):
        raise SafeguardMovedError(f"{module.__name__} has no {min(unknown)}, which {wrong.__qualname__} uses")
