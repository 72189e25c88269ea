"""Lets a program write `async with db.lock(...)` instead of `async with await db.lock(...)`."""

import functools
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, cast


class Opening[T](Coroutine[Any, Any, T]):
    """A coroutine that can also stand for its result in `async with` and `async for`."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, T]:
        return self._work.__await__()

    def send(self, value: object) -> object:
        return self._work.send(value)

    def throw(self, *error: Any) -> object:  # noqa: ANN401
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    async def __aenter__(self) -> T:
        self._opened = cast(AbstractAsyncContextManager[T], await self._work)
        return await self._opened.__aenter__()

    async def __aexit__(self, *error: Any) -> None:  # noqa: ANN401
        await self._opened.__aexit__(*error)

    async def __aiter__[Item](self: Opening[AsyncIterable[Item]]) -> AsyncIterator[Item]:
        async with self as items:
            async for item in items:
                yield item


def opens[**P, T](method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Opening[T]]:
    @functools.wraps(method)
    def start(*args: P.args, **kwargs: P.kwargs) -> Opening[T]:
        return Opening(method(*args, **kwargs))

    return start
