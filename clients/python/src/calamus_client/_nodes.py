"""The connections to one cluster: signing in, finding the leader, and single attempts."""

import queue
import threading
import time
import weakref
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import grpc
from google.protobuf.message import Message

from ._errors import Failure, classify
from ._lookout import LOOK_AFTER_SECONDS, QUESTION_SECONDS, QUICK_ROUND_SECONDS, Lookout
from .v1.auth_pb2 import SignInRequest, SignInResponse
from .v1.cluster_pb2 import ROLE_LEADER, NodeStatus, StatusRequest, StatusResponse

M = TypeVar("M", bound=Message)

MAX_MESSAGE_BYTES = 17 << 20
# The time limit of a status or a sign-in.
PROBE_SECONDS = 3.0
# How long a search waits for the leader once another node has answered.
GRACE_SECONDS = 0.2
# How long a choice of node lasts. A follower only costs latency, because it forwards calls.
FRESH_SECONDS = 5.0
# How long an answer counts as a sign of life. With less, a few writes a second would each need a status.
ALIVE_SECONDS = 1.0
# How long a write waits for a sign of life.
STATUS_SECONDS = 0.5
# How often a stream that waits for a message that is not due yet checks for news of an election.
IDLE_CHECK_SECONDS = 0.1

OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    # Only this package knows what is safe to send again.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.enable_http_proxy", 0),
    # A new client must not inherit the reconnect delay of another.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]


def left(end: float) -> float:
    return max(end - time.monotonic(), 0.0)


@dataclass
class Callee:
    """A node that a call or a stream waits for."""

    node: str
    # The newest term whose election is known not to have left the node behind.
    term: int

    def left_behind(self) -> Failure:
        message = f"{self.node} has not answered, and another node leads now"
        return Failure("leader_lost", message, self.node, sent=True, unknown=True)


class Stream(Generic[M]):
    """A response stream that can be read with a time limit, which grpcio lacks."""

    def __init__(self, callee: Callee, call: "grpc._CallIterator[M]") -> None:
        node = callee.node
        messages: queue.SimpleQueue[M | Failure | None] = queue.SimpleQueue()
        # The thread reads one message ahead, so a slow reader holds the node back.
        room = threading.Semaphore(0)

        def pump() -> None:
            try:
                for message in call:
                    messages.put(message)
                    room.acquire()
                messages.put(None)
            except grpc.RpcError as error:
                messages.put(classify(error, node))

        def stop() -> None:
            call.cancel()
            room.release()

        self.node, self.callee, self._messages, self._room = node, callee, messages, room
        # `pump` and `stop` do not refer to the stream, so dropping it ends the call.
        self.close = weakref.finalize(self, stop)
        threading.Thread(target=pump, name="calamus-stream", daemon=True).start()

    def read(self, seconds: float) -> M | None:
        """Returns None at the end. Raises `queue.Empty` if nothing arrives in time."""
        message = self._messages.get(timeout=seconds)
        self._room.release()
        if isinstance(message, Failure):
            raise message
        return message

    def silent(self, seconds: float) -> Failure:
        return Failure("timeout", f"{self.node} sent nothing for {seconds:.1f} s", self.node, sent=True, unknown=True)


class Nodes:
    """Every method raises `Failure`, and may be called from any thread."""

    def __init__(self, seeds: list[str], tls: grpc.ChannelCredentials | None, account: SignInRequest | None) -> None:
        self._seeds, self._tls, self._account = seeds, tls, account
        self._members: list[str] = []
        self._cluster_id = ""
        self._lookout = Lookout()
        # For each node, the time until which its last answer counts as a sign of life.
        self._alive: dict[str, float] = {}
        self._channels: dict[str, grpc.Channel] = {}
        self._closed = False
        self._lock = threading.Lock()
        # Each of these is a value and the time until which it is used.
        self._choice = self._token = ("", 0.0)
        self._searching, self._signing_in = threading.Lock(), threading.Lock()

    def close(self) -> None:
        with self._lock:
            self._closed = True
        for channel in self._channels.values():
            channel.close()

    def addresses(self) -> list[str]:
        return list(dict.fromkeys(self._members + self._seeds))

    def call(self, node: str, method: str, request: Message, response: type[M], end: float) -> M:
        """Stops waiting, with an unknown outcome, once the cluster has gone on without the node."""
        callee, metadata = Callee(node, self._lookout.term), self._metadata(end)
        with self._attempt(node) as channel:
            call = _unary(channel, method, response).future(request, timeout=left(end), metadata=metadata)
            try:
                if not self._ends(call, callee):
                    raise callee.left_behind()
                answer = call.result()
            finally:
                call.cancel()
        self._note_answer(node)
        return answer

    def stream(self, node: str, method: str, request: Message, response: type[M], end: float) -> Stream[M]:
        """`end` limits only the sign-in."""
        callee, metadata = Callee(node, self._lookout.term), self._metadata(end)
        with self._attempt(node) as channel:
            call = channel.unary_stream(f"/calamus.v1.{method}", _encode, response.FromString)
            return Stream(callee, call(request, metadata=metadata))

    def read(self, stream: Stream[M], seconds: float, due: float) -> M | None:
        """As `Stream.read`, but fails once the cluster has gone on without the node.

        `due` is the time by which the node should send something. Until then, the client asks no other node.
        """
        end, ask_from = time.monotonic() + seconds, due + LOOK_AFTER_SECONDS
        while True:
            patience = min(max(left(ask_from), QUICK_ROUND_SECONDS), IDLE_CHECK_SECONDS)
            try:
                return stream.read(min(patience, left(end)))
            except queue.Empty:
                if not left(ask_from):
                    self.ask_all_if_due()
                if self._has_gone_on_without(stream.callee):
                    stream.close()
                    raise stream.callee.left_behind() from None
                if not left(end):
                    raise

    def ask_all_if_due(self) -> None:
        """Asks all nodes for their term, unless the last round of questions is too recent."""
        nodes = self.addresses()
        # A single node has no successor.
        if len(nodes) > 1 and self._lookout.take_round():
            for node in nodes:
                self._ask(node)

    def failed(self, failure: Failure) -> None:
        """Makes the next attempt search again, and sign in again if the token was rejected."""
        if failure.reason == "bad_token":
            self._token = ("", 0.0)
        elif failure.node == self._choice[0]:
            self._choice = (failure.node, 0.0)

    def pick(self, avoid: Collection[str], end: float) -> str:
        """The leader, or else any node that answers. One of `avoid` only if no other answers."""
        if not (node := _fresh(self._choice)) or node in avoid:
            with _holding(self._searching, end):
                if not (node := _fresh(self._choice)) or node in avoid:
                    node = self._search(avoid, end)
                    self._choice = (node, time.monotonic() + FRESH_SECONDS)
        return node

    def pick_alive(self, avoid: Collection[str], end: float) -> str:
        """As `pick`, but the node has just answered. A write that is sent to a frozen node has an unknown outcome."""
        node = self.pick(avoid, end)
        if left(self._alive.get(node, 0.0)) or self._answers(node, end):
            return node
        self._choice = (node, 0.0)
        return self.pick(avoid, end)

    def _note_answer(self, node: str) -> None:
        self._alive[node] = time.monotonic() + ALIVE_SECONDS

    def _note_status(self, node: str, status: NodeStatus) -> None:
        self._note_answer(node)
        is_ours = self._cluster_id in ("", status.cluster_id)
        if is_ours and self._lookout.note_leader(status) and status.leader_address != self._choice[0]:
            self._choice = (self._choice[0], 0.0)

    def _ends(self, call: "grpc.Future[M]", callee: Callee) -> bool:
        """Waits for a call. Returns False if the cluster goes on without its node first."""
        patience = LOOK_AFTER_SECONDS
        while not _ends_within(call, patience):
            patience = QUICK_ROUND_SECONDS
            self.ask_all_if_due()
            if self._has_gone_on_without(callee):
                return call.done()
        return True

    def _has_gone_on_without(self, callee: Callee) -> bool:
        term = self._lookout.term
        if term <= callee.term:
            return False
        is_left_behind = self._lookout.is_left_behind(callee.node, self._ask)
        if is_left_behind is False:
            callee.term = term
        return is_left_behind is True

    def _ask(self, node: str) -> None:
        """Asks a node for its term in the background. It raises no `Failure`, so it cannot hide a call's outcome."""

        def note(call: "grpc.Future[StatusResponse]") -> None:
            term = None
            if not call.cancelled() and call.exception() is None:
                status = call.result().node
                self._note_status(node, status)
                term = status.term if status.cluster_id == self._cluster_id else None
            self._lookout.note_reply(node, term)

        if not self._lookout.open_question(node):
            return
        call = None
        try:
            with suppress(Failure):
                call = self._status(node, time.monotonic() + QUESTION_SECONDS)
        finally:
            if call is None:
                self._lookout.note_reply(node, None)
            else:
                call.add_done_callback(note)

    def _answers(self, node: str, end: float) -> bool:
        """Whether the node reports its status quickly, and before another node replaces it."""
        callee = Callee(node, self._lookout.term)
        with suppress(Failure), self._attempt(node):
            call = self._status(node, min(end, time.monotonic() + STATUS_SECONDS))
            if self._ends(call, callee):
                status = call.result().node
                self._note_status(node, status)
                return True
        return False

    def _search(self, avoid: Collection[str], end: float) -> str:
        is_first = not self._cluster_id
        found: dict[str, NodeStatus] = {}
        for node, status in self._probe(avoid, end):
            found[node] = status
            # A leader that is cut off does not know that it was replaced.
            leads = status.role == ROLE_LEADER and status.term >= self._lookout.term
            if leads and node not in avoid and not is_first:
                break
        best = max(found, key=lambda node: (node not in avoid, found[node].role == ROLE_LEADER, found[node].term))
        if len({status.cluster_id for status in found.values()}) > 1:
            which = ", ".join(f"{node} to {status.cluster_id}" for node, status in found.items())
            message = f"the addresses belong to several clusters: {which}; give those of one"
            raise Failure("other_cluster", message, retryable=False)
        self._cluster_id = found[best].cluster_id
        # A hung member delays the list, so only a new client waits for it.
        learned = threading.Event()
        self._status(best, end, all_nodes=True).add_done_callback(lambda call: self._learn(call, learned))
        if is_first:
            learned.wait(left(end))
        return best

    def _learn(self, call: "grpc.Future[StatusResponse]", learned: threading.Event) -> None:
        if not call.cancelled() and call.exception() is None:
            self._members = [member.address for member in call.result().members if member.address] or self._members
        learned.set()

    def _probe(self, avoid: Collection[str], end: float) -> Iterator[tuple[str, NodeStatus]]:
        """Asks all known nodes at once, and the leaders that they name. Yields at least one answer."""
        done: queue.SimpleQueue[str] = queue.SimpleQueue()
        calls: dict[str, grpc.Future[StatusResponse]] = {}
        failures: list[Failure] = []
        answers, patience = 0, None

        def ask(node: str) -> None:
            if node and node not in calls:
                calls[node] = self._status(node, end)
                calls[node].add_done_callback(lambda _: done.put(node))

        for node in self.addresses():
            ask(node)
        while answers + len(failures) < len(calls):
            try:
                node = done.get(timeout=patience)
                with self._attempt(node):
                    status = calls[node].result().node
            except queue.Empty:
                return
            except Failure as failure:
                failures.append(failure)
            else:
                answers += 1
                self._note_status(node, status)
                if node not in avoid:
                    patience = GRACE_SECONDS
                elif patience is None:
                    # The others may be farther away. Time is kept for the call, in case they hang.
                    patience = max(min(PROBE_SECONDS, left(end)) / 3, GRACE_SECONDS)
                yield node, status
                ask(status.leader_address)
        if not answers:
            raise _none_answered(failures)

    def _status(self, node: str, end: float, all_nodes: bool = False) -> "grpc.Future[StatusResponse]":
        metadata = (*self._metadata(end), ("calamus-routing", "1"))
        lookout, began = self._lookout, time.monotonic()

        def note_round_trip(call: "grpc.Future[StatusResponse]") -> None:
            if not call.cancelled() and call.exception() is None:
                lookout.note_round_trip(node, time.monotonic() - began)

        with self._attempt(node) as channel:
            status = _unary(channel, "Cluster/Status", StatusResponse)
            call = status.future(StatusRequest(all_nodes=all_nodes), min(PROBE_SECONDS, left(end)), metadata)
        call.add_done_callback(note_round_trip)
        return call

    def _metadata(self, end: float) -> tuple[tuple[str, str], ...]:
        metadata = (("calamus-cluster", self._cluster_id),) if self._cluster_id else ()
        if self._account is None:
            return metadata
        if not (token := _fresh(self._token)):
            with _holding(self._signing_in, end):
                token = _fresh(self._token) or self._sign_in(self._account, metadata, end)
        return (*metadata, ("authorization", f"Bearer {token}"))

    def _sign_in(self, account: SignInRequest, metadata: tuple[tuple[str, str], ...], end: float) -> str:
        """Asks one node after the other. One that is slow may still answer while the next is asked."""
        done: queue.SimpleQueue[str] = queue.SimpleQueue()
        calls: dict[str, grpc.Future[SignInResponse]] = {}
        failures: list[Failure] = []
        began, unasked = time.monotonic(), sorted(self.addresses(), key=lambda node: node != self._choice[0])

        def ask(node: str) -> None:
            with self._attempt(node) as channel:
                call = _unary(channel, "Auth/SignIn", SignInResponse)
                calls[node] = call.future(account, min(PROBE_SECONDS, left(end)), metadata)
            calls[node].add_done_callback(lambda _: done.put(node))

        while unasked or len(failures) < len(calls):
            if unasked:
                ask(unasked.pop(0))
            try:
                node = done.get(timeout=min(PROBE_SECONDS, left(end) / 3) if unasked else None)
                with self._attempt(node):
                    answer = calls[node].result()
            except queue.Empty:
                continue
            except Failure as failure:
                failures.append(failure)
                if failure.reason == "bad_credentials":
                    break
            else:
                self._token = (answer.token, began + answer.lifetime_ms / 2000)
                return answer.token
        raise _none_answered(failures)

    @contextmanager
    def _attempt(self, node: str) -> Iterator[grpc.Channel]:
        closed = "the client is closed; create a new one"
        with self._lock:
            if self._closed:
                raise Failure("closed", closed, retryable=False)
            if node not in self._channels:
                target = f"dns:///{node}"
                self._channels[node] = (
                    grpc.secure_channel(target, self._tls, OPTIONS)
                    if self._tls
                    else grpc.insecure_channel(target, OPTIONS)
                )
        try:
            yield self._channels[node]
        except grpc.RpcError as error:
            raise classify(error, node) from None
        except (ValueError, grpc.FutureCancelledError):
            if not self._closed:
                raise
            raise Failure("closed", closed, retryable=False, sent=True, unknown=True) from None


def _encode(message: Message) -> bytes:
    return message.SerializeToString()


def _unary(channel: grpc.Channel, method: str, response: type[M]) -> "grpc.UnaryUnaryMultiCallable[Any, M]":
    return channel.unary_unary(f"/calamus.v1.{method}", _encode, response.FromString)


def _ends_within(call: "grpc.Future[M]", seconds: float) -> bool:
    try:
        call.exception(timeout=seconds)
    except grpc.FutureTimeoutError:
        return False
    return True


def _fresh(held: tuple[str, float]) -> str:
    return held[0] if left(held[1]) else ""


@contextmanager
def _holding(lock: threading.Lock, end: float) -> Iterator[None]:
    if not lock.acquire(timeout=left(end)):
        raise Failure("timeout", "no node answered in time; check `calamus cluster status`")
    try:
        yield
    finally:
        lock.release()


def _none_answered(failures: list[Failure]) -> Failure:
    """The failure of a search or a sign-in. The caller's own request was not sent."""
    for failure in failures:
        if not failure.retryable or failure.reason in ("bad_token", "slow_down"):
            return Failure(failure.reason, failure.message, failure.node, failure.retryable)
    why = "; ".join(failure.message for failure in failures)
    return Failure("unreachable", f"no node answered: {why}; check the addresses, `certs`, and that the nodes run")
