"""What a node has to say about a call whose result has no place for it."""

import functools
import logging

log = logging.getLogger("calamus_client")


@functools.lru_cache(maxsize=100)
def warn_once(text: str) -> None:
    """A program repeats its calls, and must not fill its log with their warnings."""
    log.warning("%s", text)
