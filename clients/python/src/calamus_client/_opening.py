"""Lets a program write `async with db.lock(...)` instead of `async with await db.lock(...)`."""

import functools
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Opening(Coroutine[Any, Any, T_co]):
    """A coroutine that can also stand for its result in `async with` and `async for`."""

    def __init__(self, work: Coroutine[Any, Any, T_co]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, T_co]:
        return self._work.__await__()

    def send(self, value: object) -> object:
        return self._work.send(value)

    def throw(self, *error: Any) -> object:  # noqa: ANN401
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    async def __aenter__(self) -> T_co:
        self._opened = cast(AbstractAsyncContextManager[T_co], await self._work)
        return await self._opened.__aenter__()

    async def __aexit__(self, *error: Any) -> None:  # noqa: ANN401
        await self._opened.__aexit__(*error)

    async def __aiter__(self: "Opening[AsyncIterable[T]]") -> AsyncIterator[T]:
        async with self as items:
            async for item in items:
                yield item


def opens(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Opening[T]]:
    @functools.wraps(method)
    def start(*args: P.args, **kwargs: P.kwargs) -> Opening[T]:
        return Opening(method(*args, **kwargs))

    return start
