"""Finds unfinished work that holds a transaction: tasks, callbacks, threads, and the jobs of thread pools.

The search follows only what a function was given, so that unrelated work never fails a run. It reads some private
attributes of the standard library. If one of them is missing, it finds less.
"""

import asyncio
import gc
import sys
import threading
import traceback
from collections.abc import Callable, Container, Iterable
from contextvars import Context
from functools import partial
from queue import SimpleQueue
from types import AsyncGeneratorType, CellType, CoroutineType, FrameType, FunctionType, GeneratorType, MethodType
from typing import Any

# Code that runs only when it is awaited or iterated.
LAZY = (CoroutineType, GeneratorType, AsyncGeneratorType, map, filter)
# The most objects that one search visits, the nearest first.
MAX_OBJECTS = 1000
POOL_MODULE = "concurrent.futures.thread"


class Proxy:
    """The transaction of the blocking client. To hold it is to hold the one inside."""

    _inner: Any


def holds(work: object, txn: object, *, through_objects: bool = False, shared: Container[int] = ()) -> bool:
    """`through_objects` also counts an object or a list that has the transaction, unless its id is in `shared`."""
    found = [work]
    for item in found:
        attributes = _contents(item) if through_objects and id(item) not in shared else ()
        if any(_stands_for(one, txn) for one in (item, *attributes)):
            return True
        found += _parts(item)[: MAX_OBJECTS - len(found)]
    return False


def code_of(function: object) -> frozenset[object]:
    """Identifies a function across its closures, and through wrappers that many functions share."""
    found = [function]
    for item in found:
        found += _parts(item)[: MAX_OBJECTS - len(found)]
    callables: list[object] = [item for item in found if callable(item)]
    return frozenset(item.__code__ if type(item) is FunctionType else type(item) for item in callables)


def is_alone() -> bool:
    """Whether the program can run no other code while this thread waits."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return all(thread is threading.current_thread() or _is_of_client(thread) for thread in threading.enumerate())
    return False


def _is_of_client(thread: threading.Thread) -> bool:
    module = getattr(getattr(thread, "_target", None), "__module__", None)
    return str(module).startswith(("calamus_client._io.", "grpc._cython.", "grpc._channel"))


def in_result(result: object, txn: object) -> bool:
    """Whether the function has returned its work instead of doing it."""
    items = result[:MAX_OBJECTS] if isinstance(result, list | tuple) else [result]
    return any(isinstance(item, LAZY) and holds(item, txn) for item in items)


def on_loop(txn: object, is_of_body: Callable[[Context], bool]) -> bool:
    """Searches only the tasks and callbacks that the function has started."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return False
    callbacks = [*getattr(loop, "_ready", ()), *getattr(loop, "_scheduled", ())]
    for work in (*asyncio.all_tasks(loop), *callbacks):
        parts = tuple(gc.get_referents(work))
        is_own = any(isinstance(part, Context) and is_of_body(part) for part in parts)
        if is_own and holds(parts, txn, through_objects=True):
            return True
    return False


def in_threads(txn: object, older: list[threading.Thread]) -> bool:
    """It looks in the order in which a job moves, so that it does not miss one that starts meanwhile."""
    others = [thread for thread in threading.enumerate() if thread is not threading.current_thread()]
    jobs = list(_queued_jobs(others))
    jobs += [worker.f_locals.get("work_item") for worker in _pool_workers()]
    unfinished = [job for job in jobs if _is_unfinished(job)]
    # A thread from before the function may share an object with it, and have nothing to do with the transaction.
    if any(holds(_given_to(thread), txn) for thread in others):
        return True
    newer = set(others).difference(older)
    given = [_given_to(work) for work in (*newer, *unfinished)]
    suspects = [parts for parts in given if holds(parts, txn, through_objects=True)]
    return any(holds(parts, txn, through_objects=True, shared=_callers()) for parts in suspects)


def _given_to(work: object) -> tuple[object, ...]:
    """The function and the arguments of a thread or a job. The arguments may be a list."""
    return tuple(tuple(part[:MAX_OBJECTS]) if type(part) is list else part for part in _attributes(work))


def _callers() -> set[int]:
    """The ids of the objects whose methods have called `run`. Their other threads may just wait for their turn."""
    return {id(frame.f_locals.get("self")) for frame, _ in traceback.walk_stack(sys._getframe())}


def _is_unfinished(job: Any) -> bool:  # noqa: ANN401
    return type(job).__module__ == POOL_MODULE and not job.future.done()


def _queued_jobs(threads: list[threading.Thread]) -> list[object]:
    arguments = gc.get_referents(*(getattr(thread, "_args", ()) for thread in threads))
    queues = {argument for argument in arguments if type(argument) is SimpleQueue}
    return gc.get_referents(*queues)


def _pool_workers() -> Iterable[FrameType]:
    stacks = sys._current_frames()
    del stacks[threading.get_ident()]
    for innermost in stacks.values():
        for frame, _ in traceback.walk_stack(innermost):
            if frame.f_code.co_name == "_worker" and frame.f_globals.get("__name__") == POOL_MODULE:
                yield frame


def _stands_for(item: Any, txn: object) -> bool:  # noqa: ANN401
    return item is txn or (issubclass(type(item), Proxy) and item._inner is txn)


def _contents(item: object) -> Iterable[object]:
    if type(item) is list:
        return item[:MAX_OBJECTS]
    if "__slots__" in type(item).__dict__:
        return (*gc.get_referents(item)[:MAX_OBJECTS], *_attributes(item))
    return _attributes(item)


def _attributes(item: object) -> tuple[object, ...]:
    """Avoids `vars` and `isinstance`, which would run the code of a program's lazy objects."""
    try:
        return tuple(object.__getattribute__(item, "__dict__").values())
    except AttributeError:
        return ()


def _parts(item: Any) -> list[object]:  # noqa: ANN401
    if type(item) is FunctionType:
        return [item.__closure__, item.__defaults__, item.__kwdefaults__]
    if type(item) in (*LAZY, tuple, dict, partial, MethodType, CellType):
        return gc.get_referents(item)
    return []
