"""The client of one cluster."""

import os
import queue
import re
import time
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Literal, Self

import grpc

from . import op
from ._errors import ConnectError, Failure, NotCommitted, ReadError
from ._nodes import Nodes, Stream, left
from ._retry import Tries, run_alone
from ._session import Session
from ._types import Committed, Data, Position, to_bytes, to_range
from ._watch import Watch
from .v1 import kv_pb2 as kv
from .v1 import watch_pb2
from .v1.auth_pb2 import SignInRequest


class Scan:
    """Yields the entries of a range, all from one snapshot. Created by `Client.scan`."""

    position: Position
    """The snapshot. A watch after it misses no change."""

    def __init__(self, stream: Stream[kv.ScanResponse], first: kv.ScanResponse, timeout: float) -> None:
        self.position = Position(first.read_point.txn_id, first.read_point.timeline)
        self._stream, self._entries = stream, _entries(stream, first, timeout)
        self._broken: ReadError | None = None

    def close(self) -> None:
        """Frees the node's snapshot before the end of the range. Dropping the scan does so too."""
        self._entries.close()
        self._stream.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> kv.Entry:
        # A generator that has failed would report its end.
        if self._broken:
            raise self._broken
        try:
            return next(self._entries)
        except ReadError as error:
            self._broken = error
            raise


class Client:
    """A connection to one cluster, which threads may share.

    `endpoints` are HOST:PORT, as a list or separated by commas. One that answers is enough. `timeout` limits each call
    with its retries, in seconds. `certs` turns TLS on: a directory with ca.crt and, to sign in by certificate, tls.crt
    and tls.key. Raises `ConnectError`.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: float = 15.0,
        certs: str | os.PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        if not 0 < timeout <= 86_400:
            raise ValueError(f"the timeout {timeout} is out of range; give more than 0 and at most 86400 seconds")
        if (user is None) != (password is None):
            raise ValueError("signing in needs `user` and `password`; give both")
        if user is not None and certs is None:
            raise ValueError("a password needs TLS; give `certs`, a directory with the cluster's ca.crt")
        account = None if user is None else SignInRequest(user=user, password=password)
        self._nodes = Nodes(_addresses(endpoints), None if certs is None else _tls(Path(certs)), account)
        self._timeout = timeout
        try:
            self._tries().run(lambda _node, _end: None)
        except Failure as failure:
            self.close()
            raise failure.to(ConnectError) from None

    def get(self, tree: str, key: Data) -> kv.Entry | None:
        """Reads one key, linearizably. Raises `ReadError`, with the reason "no_such_tree" if the tree is missing."""
        try:
            response = self._tries().call("Kv/Get", kv.GetRequest(tree=tree, key=to_bytes(key)), kv.GetResponse)
        except Failure as failure:
            raise failure.to(ReadError) from None
        return response.entry if response.HasField("entry") else None

    def scan(
        self,
        tree: str,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Scan:
        """Reads the keys with `prefix`, or from `start` to before `end`. Raises as `get`, also while it is iterated."""
        if limit is not None and limit < 1:
            raise ValueError(f"the limit {limit} is below 1; omit it to read the whole range")
        keys = to_range(prefix, start, end)
        request = kv.ScanRequest(tree=tree, range=keys, limit=limit, reverse=reverse, keys_only=keys_only)

        def attempt(node: str, deadline: float) -> Scan:
            stream = self._nodes.stream(node, "Kv/Scan", request, kv.ScanResponse, deadline)
            seconds = left(deadline)
            try:
                first = self._nodes.read(stream, seconds, due=time.monotonic())
            except queue.Empty:
                stream.close()
                raise stream.silent(seconds) from None
            if first is None:
                raise Failure("connection_lost", f"{node} ended the scan before its first chunk", node)
            return Scan(stream, first, self._timeout)

        try:
            return self._tries().run(attempt)
        except Failure as failure:
            raise failure.to(ReadError) from None

    def put(self, tree: str, key: Data, value: Data) -> Committed:
        """Writes one value, and creates the tree if it is missing. Raises as `txn`."""
        return self.txn(op.put(tree, key, value))

    def delete(self, tree: str, key: Data) -> Committed:
        """Deletes one key, if it exists. Raises as `txn`."""
        return self.txn(op.delete(tree, key))

    def txn(
        self, *operations: kv.Operation, when: Iterable[kv.Guard] = (), otherwise: Iterable[kv.Operation] = ()
    ) -> Committed:
        """Atomically runs `operations` if all guards in `when` hold, and else `otherwise`.

        Raises `NotCommitted` or `OutcomeUnknown`. A write whose outcome is unknown is never sent again.
        """
        request = kv.TxnRequest(guards=when, operations=operations, otherwise=otherwise)
        return run_alone(self._nodes, self._timeout, request)

    def session(self, ttl: float = 3600.0) -> Session:
        """Opens a session that expires after `ttl` idle seconds: 1 s to 30 days. Raises `NotCommitted`."""
        request = kv.OpenSessionRequest(ttl_ms=max(int(ttl * 1000), 1))
        try:
            opened = self._tries().call("Kv/OpenSession", request, kv.OpenSessionResponse)
        except Failure as failure:
            # A session whose id was lost changes no data, and expires.
            raise failure.to(NotCommitted) from None
        return Session(self._nodes, self._timeout, opened.session_id)

    def watch(
        self,
        tree: str,
        *,
        prefix: Data = b"",
        start: Data = b"",
        end: Data | None = None,
        after: Position | Literal["now", "oldest"] = "now",
        keys_only: bool = False,
        heartbeat: float = 2.0,
    ) -> Watch:
        """Watches a tree, or all trees if `tree` is empty. The watch has begun when this returns.

        An idle node reports every `heartbeat` seconds. The watch leaves one that is silent for two of these and 3 s,
        and a replaced leader as soon as a heartbeat is late or another call of the client has found the new one.
        """
        request = watch_pb2.WatchRequest(
            tree=tree,
            range=to_range(prefix, start, end),
            keys_only=keys_only,
            heartbeat_ms=max(int(heartbeat * 1000), 50),
        )
        if isinstance(after, Position):
            return Watch(self._nodes, self._timeout, request, after)
        if after not in ("now", "oldest"):
            raise ValueError(f'a watch cannot start after {after!r}; give a Position, "now" or "oldest"')
        getattr(request, after).SetInParent()
        return Watch(self._nodes, self._timeout, request, None)

    def close(self) -> None:
        """Closes the connections. Calls, scans and watches that are still running fail."""
        self._nodes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _tries(self) -> Tries:
        return Tries(self._nodes, self._timeout)


def _chunk(stream: Stream[kv.ScanResponse], seconds: float) -> kv.ScanResponse | None:
    try:
        return stream.read(seconds)
    except queue.Empty:
        stream.close()
        raise stream.silent(seconds) from None


def _entries(
    stream: Stream[kv.ScanResponse], chunk: kv.ScanResponse | None, timeout: float
) -> Generator[kv.Entry, None, None]:
    while chunk is not None:
        yield from chunk.entries
        try:
            chunk = _chunk(stream, timeout)
        except Failure as failure:
            # A retry would read another snapshot.
            raise failure.to(ReadError, "the scan broke off: start a new one after the last key received") from None


def _addresses(endpoints: str | Iterable[str]) -> list[str]:
    text = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
    addresses = [address.strip() for address in text.split(",")]
    for address in addresses:
        match = re.fullmatch(r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\]):([0-9]{1,5})", address)
        if not match or not 0 < int(match[1]) < 65_536:
            raise ValueError(f"{address!r} is not HOST:PORT; an example: 127.0.0.1:7001")
    return addresses


def _tls(certs: Path) -> grpc.ChannelCredentials:
    has_own = (certs / "tls.crt").exists() or (certs / "tls.key").exists()
    names = ("ca.crt", "tls.key", "tls.crt") if has_own else ("ca.crt",)
    advice = "give a directory that `calamus pki` made"
    try:
        files = [(certs / name).read_bytes() for name in names]
    except OSError as error:
        message = f"cannot read {error.filename}: {error.strerror}"
        raise Failure("bad_certificate", message).to(ConnectError, advice) from None
    for name, content in zip(names, files, strict=True):
        if b"-----BEGIN " not in content:
            raise Failure("bad_certificate", f"{certs / name} is not a PEM file").to(ConnectError, advice)
    return grpc.ssl_channel_credentials(*files)
