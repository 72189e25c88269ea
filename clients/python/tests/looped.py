"""Runs a test on an event loop of its own."""

import asyncio
import functools
import gc
from collections.abc import Awaitable, Callable


def looped[**P](test: Callable[P, Awaitable[None]]) -> Callable[P, None]:
    """The test also fails if a background task or a callback raises."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        unhandled: list[object] = []
        with asyncio.Runner() as runner:
            runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
            runner.run(asyncio.wait_for(test(*args, **kwargs), 120))
        gc.collect()
        assert unhandled == []

    return run
