"""The connections to one cluster: signing in, finding the leader, and single attempts."""

import itertools
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal

import grpc
from google.protobuf.message import Message

from ._errors import Failure, closed, reused_name
from ._fork import Owner
from ._io import Call, Holding, Inbox, Link, Metadata, Runtime, Stream, left
from ._lookout import LOOK_AFTER_SECONDS, QUESTION_SECONDS, QUICK_ROUND_SECONDS, TERMS_PER_ERA, Lookout
from .v1.auth_pb2 import SignInRequest, SignInResponse
from .v1.cluster_pb2 import ROLE_LEADER, NodeStatus, StatusRequest, StatusResponse

type ReadFrom = Literal["leader", "endpoints", "spread"]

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
# How often all slow calls together check for such news. Thousands of them must leave time for their answers.
CHECKS_PER_SECOND = 5000
# Only this text shows that a node has dropped a newer field of a transaction's read.
UNKNOWN_READ = "the read names nothing that this version knows"


@dataclass
class Callee:
    """A node that a call or a stream waits for."""

    node: str
    # The newest term whose election is known not to have left the node behind.
    term: int

    def left_behind(self) -> Failure:
        message = f"{self.node} has not answered, and another node leads now"
        return Failure("leader_lost", message, self.node, sent=True, unknown=True)

    def silent(self, seconds: float) -> Failure:
        return Failure("timeout", f"{self.node} sent nothing for {seconds:.1f} s", self.node, sent=True, unknown=True)


@dataclass
class NodeStream[M: Message](Callee):
    messages: Stream[M]

    def close(self) -> None:
        self.messages.close()


@dataclass(frozen=True)
class Search:
    """The result of a search for the leader."""

    found: str
    avoided: frozenset[str]

    def serves(self, avoid: Collection[str]) -> bool:
        return self.found not in avoid or self.avoided == set(avoid)


class Nodes:
    """Every method raises `Failure`, and may be called from any thread."""

    def __init__(
        self,
        io: Runtime,
        seeds: list[str],
        tls: grpc.ChannelCredentials | None,
        account: SignInRequest | None,
        read_from: ReadFrom = "leader",
        database: str | None = None,
    ) -> None:
        self.io = io
        # None for "default".
        self.database = database
        # The highest txn id that this client has committed.
        self.own_txn = 0
        self._seeds, self._tls, self._account = seeds, tls, account
        self._read_from, self._turns = read_from, itertools.count()
        self._members: list[str] = []
        # The working voters with a release after 0.1.
        self._upgraded: list[str] = []
        # The name of the node at each address.
        self._names: dict[str, str] = {}
        self._standbys: list[str] = []
        self._era = 0
        self._cluster_id = ""
        self._closed = False
        self._owner = Owner()
        # The parent's connections, whose destructors must not run here.
        self._inherited: list[object] = []
        self._begin_in_process()

    def _begin_in_process(self) -> None:
        # What to call when the client closes.
        self.on_close: set[Callable[[], None]] = set()
        self._lookout = Lookout()
        # For each node, the time until which its last answer counts as a sign of life.
        self._alive: dict[str, float] = {}
        # For each node that has failed, the time until which reads prefer others.
        self._suspects: dict[str, float] = {}
        self._slow_calls: set[object] = set()
        self._links: dict[str, Link] = {}
        self._lock = threading.Lock()
        # Each of these is a value and the time until which it is used.
        self._choice = self._token = ("", 0.0)
        self._last_search = Search("", frozenset())
        self._searching, self._checking, self._signing_in = self.io.mutex(), self.io.mutex(), self.io.mutex()

    def _leave_parent(self) -> None:
        self._inherited += [self.io, self._links]
        self.io = type(self.io)()
        self._begin_in_process()

    def follow_fork(self) -> None:
        """Each call begins with this. A child keeps what is known of the cluster, and connects again."""
        self._owner.adopt(self._leave_parent)

    async def close(self) -> None:
        self.follow_fork()
        with self._lock:
            self._closed = True
            links, self._links = self._links, {}
        for callback in self.on_close.copy():
            callback()
        for link in links.values():
            await link.close()
        await self.io.close()

    def addresses(self) -> list[str]:
        return list(dict.fromkeys(self._members + self._seeds + self._standbys))

    def note_own_txn(self, txn_id: int) -> None:
        with self._lock:
            self.own_txn = max(self.own_txn, txn_id)

    async def call[M: Message](
        self, node: str, method: str, request: Message, response: type[M], end: float, hints: Metadata = ()
    ) -> M:
        """Stops waiting, with an unknown outcome, once the cluster has gone on without the node."""
        callee = Callee(node, self._lookout.term)
        metadata = await self._metadata(end)
        call = self._link(node).call(method, request, response, end, metadata + hints)
        try:
            return await self._answer(call, callee, end)
        finally:
            call.cancel()

    async def stream[M: Message](
        self,
        node: str,
        method: str,
        request: Message,
        response: type[M],
        end: float,
        hints: Metadata = (),
        duplex: bool = False,
    ) -> tuple[NodeStream[M], M]:
        """Opens a stream, and waits until `end` for its first message."""
        metadata = await self._metadata(end)
        messages = self._link(node).stream(method, request, response, metadata + hints, duplex)
        stream = NodeStream(node, self._lookout.term, messages)
        try:
            return stream, await self.expect(stream, left(end))
        except BaseException:
            stream.close()
            raise

    async def expect[M: Message](self, stream: NodeStream[M], seconds: float) -> M:
        """Reads a message that is due now."""
        try:
            message = await self.read(stream, seconds, due=time.monotonic())
        except TimeoutError:
            raise stream.silent(seconds) from None
        if message is None:
            raise Failure("connection_lost", f"{stream.node} ended the stream without an answer", stream.node)
        return message

    async def read[M: Message](self, stream: NodeStream[M], seconds: float, due: float) -> M | None:
        """As `Stream.read`, but fails once the cluster has gone on without the node.

        `due` is the time by which the node should send something. Until then, the client asks no other node.
        """
        end, ask_from = time.monotonic() + seconds, due + LOOK_AFTER_SECONDS
        while True:
            patience = min(max(left(ask_from), QUICK_ROUND_SECONDS), IDLE_CHECK_SECONDS)
            try:
                return await stream.messages.read(min(patience, left(end)))
            except TimeoutError:
                if not left(ask_from):
                    self.ask_all_if_due()
                if self._has_gone_on_without(stream):
                    stream.close()
                    raise stream.left_behind() from None
                if not left(end):
                    raise

    def ask_all_if_due(self) -> None:
        """Asks all nodes for their term, unless the last round of questions is too recent."""
        nodes = self.addresses()
        # A single node has no successor.
        if len(nodes) > 1 and self._lookout.take_round():
            for node in nodes:
                self._ask(node)

    def explain(self, failure: Failure) -> Failure:
        """Names the member that lacks a call or a kind of read."""
        failure = failure.for_database(self.database)
        name = self._names.get(failure.node)
        is_too_old = failure.reason == "unimplemented" or UNKNOWN_READ in failure.message
        if not is_too_old or not name:
            return failure
        return replace(failure, message=f"the member {name} is too old for this call, so upgrade it")

    def failed(self, failure: Failure) -> None:
        """Makes the next attempt search again, and sign in again if the token was rejected."""
        if failure.reason == "bad_token":
            self._token = ("", 0.0)
            return
        self._suspects[failure.node] = time.monotonic() + FRESH_SECONDS
        if failure.node == self._choice[0]:
            self._choice = (failure.node, 0.0)

    async def pick(self, avoid: Collection[str], end: float) -> str:
        """The leader, or else any node that answers. One of `avoid` only if no other answers."""
        if self._closed:
            raise closed()
        node = _fresh(self._choice)
        if node and node not in avoid:
            return node
        earlier = self._last_search
        async with Holding(self._searching, end):
            # Calls that failed together share a search, even if it found only the node that they avoid.
            search = self._last_search
            if search is earlier or not search.serves(avoid):
                search = self._last_search = Search(await self._search(avoid, end), frozenset(avoid))
                self._choice = (search.found, time.monotonic() + FRESH_SECONDS)
            return search.found

    async def pick_alive(self, avoid: Collection[str], end: float) -> str:
        """As `pick`, but the node has just answered. A write that is sent to a frozen node has an unknown outcome."""
        node = await self.pick(avoid, end)
        if left(self._alive.get(node, 0.0)):
            return node
        # Concurrent writes share one question.
        async with Holding(self._checking, end):
            node = await self.pick(avoid, end)
            if left(self._alive.get(node, 0.0)) or await self._answers(node, end):
                return node
            self._choice = (node, 0.0)
            return await self.pick(avoid, end)

    async def pick_reader(self, avoid: Collection[str], end: float) -> str:
        """The node that `read_from` prefers among those that work."""
        if not self._cluster_id:
            await self.pick(avoid, end)
        for node in self._readers():
            if node in avoid or left(self._suspects.get(node, 0.0)):
                continue
            if node not in self._suspects:
                return node
            # One read tests the node, while the others still avoid it.
            self._suspects[node] = time.monotonic() + FRESH_SECONDS
            if await self._answers(node, end):
                self._suspects.pop(node, None)
                return node
        return await self.pick(avoid, end)

    def _readers(self) -> list[str]:
        if self._read_from == "leader":
            return []
        if self._read_from == "endpoints":
            return self._seeds
        nodes = self._members or self._seeds
        first = next(self._turns) % len(nodes)
        return nodes[first:] + nodes[:first]

    def _note_answer(self, node: str) -> None:
        self._alive[node] = time.monotonic() + ALIVE_SECONDS

    def _note_status(self, node: str, status: NodeStatus, standbys: str) -> None:
        self._note_answer(node)
        if self._cluster_id not in ("", status.cluster_id):
            return
        self._names[node] = status.name
        with self._lock:
            self._era = max(self._era, status.term // TERMS_PER_ERA)
        # A node without a leader may have an outdated list, or none.
        if status.leader_address or not self._standbys:
            self._standbys = standbys.replace(",", " ").split()
        if self._lookout.note_leader(status) and status.leader_address != self._choice[0]:
            self._choice = (self._choice[0], 0.0)

    async def _answer[M: Message](self, call: Call[M], callee: Callee, end: float) -> M:
        if not await call.ends_within(LOOK_AFTER_SECONDS):
            await self._wait_for_slow(call, callee, end)
        outcome = call.outcome()
        if isinstance(outcome, Failure):
            raise outcome
        self._note_answer(callee.node)
        return outcome

    async def _wait_for_slow[M: Message](self, call: Call[M], callee: Callee, end: float) -> None:
        """Fails if the cluster goes on without the node before the call ends."""
        seconds = LOOK_AFTER_SECONDS + left(end)
        self._slow_calls.add(call)
        try:
            while True:
                self.ask_all_if_due()
                patience = max(QUICK_ROUND_SECONDS, len(self._slow_calls) / CHECKS_PER_SECOND)
                if await call.ends_within(patience):
                    return
                if self._has_gone_on_without(callee):
                    raise callee.left_behind()
                # gRPC has no time limit for a call inside a shared stream.
                if not left(end):
                    raise callee.silent(seconds)
        finally:
            self._slow_calls.discard(call)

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
        if self._lookout.open_question(node):
            self.io.spawn(self._question(node))

    async def _question(self, node: str) -> None:
        term = None
        try:
            with suppress(Failure):
                call = await self._status(node, time.monotonic() + QUESTION_SECONDS)
                if await call.ends_within(QUESTION_SECONDS):
                    status = self._take_status(node, call)
                    term = status.term if status.cluster_id == self._cluster_id else None
        finally:
            self._lookout.note_reply(node, term)

    def _take_status(self, node: str, call: Call[StatusResponse]) -> NodeStatus:
        outcome = call.outcome()
        if isinstance(outcome, Failure):
            raise outcome
        self._note_status(node, outcome.node, call.header("calamus-standbys"))
        return outcome.node

    async def _answers(self, node: str, end: float) -> bool:
        """Whether the node reports its status quickly, and before another node replaces it."""
        callee = Callee(node, self._lookout.term)
        end = min(end, time.monotonic() + STATUS_SECONDS)
        with suppress(Failure):
            call = await self._status(node, end)
            await self._answer(call, callee, end)
            self._take_status(node, call)
            return True
        return False

    async def _search(self, avoid: Collection[str], end: float) -> str:
        is_first = not self._cluster_id
        found = await self._probe(avoid, end)
        best = max(found, key=lambda node: (node not in avoid, found[node].role == ROLE_LEADER, found[node].term))
        if len({status.cluster_id for status in found.values()}) > 1:
            which = ", ".join(f"{node} to {status.cluster_id}" for node, status in found.items())
            message = f"the addresses belong to several clusters: {which}; give those of one"
            raise Failure("other_cluster", message, retryable=False)
        self._cluster_id = found[best].cluster_id
        self._lookout.allow_for_rival(found.values())
        # A hung member delays the list, so only a new client waits for it.
        listing = await self._status(best, end, all_nodes=True)
        listing.on_end(lambda: self._learn(listing))
        if is_first and await listing.ends_within(left(end)):
            self._learn(listing)
        if not _is_older(found[best]):
            return best
        if await listing.ends_within(min(GRACE_SECONDS, left(end))):
            self._learn(listing)
        return await self._upgraded_member(avoid, end) or best

    async def _upgraded_member(self, avoid: Collection[str], end: float) -> str | None:
        """An upgraded member refuses what an older leader would get wrong, and forwards the rest."""
        # Time is kept for the call, in case this machine reaches only the leader.
        end -= left(end) / 2
        for node in self._upgraded:
            if node not in avoid and await self._answers(node, end):
                return node
        return None

    def _learn(self, listing: Call[StatusResponse]) -> None:
        outcome = listing.outcome()
        if not isinstance(outcome, Failure):
            self._members = [member.address for member in outcome.members if member.address] or self._members
            self._upgraded = [member.address for member in outcome.members if _is_upgraded_voter(member)]
            self._names.update({member.address: member.name for member in outcome.members})

    async def _probe(self, avoid: Collection[str], end: float) -> dict[str, NodeStatus]:
        """Asks all known nodes at once, and the leaders that they name. Returns at least one answer."""
        done: Inbox[str] = self.io.inbox()
        calls: dict[str, Call[StatusResponse]] = {}
        found: dict[str, NodeStatus] = {}
        failures: list[Failure] = []
        patience = None

        async def ask(node: str) -> None:
            if node and node not in calls:
                calls[node] = await self._status(node, end)
                calls[node].on_end(lambda: done.put(node))

        for node in self.addresses():
            await ask(node)
        while len(found) + len(failures) < len(calls):
            try:
                node = await done.get(patience)
                found[node] = status = self._take_status(node, calls[node])
            except TimeoutError:
                break
            except Failure as failure:
                failures.append(failure)
                continue
            # A leader that is cut off does not know that it was replaced.
            leads = status.role == ROLE_LEADER and status.term >= self._lookout.term
            # A new client hears all nodes, in case they belong to several clusters.
            if leads and node not in avoid and self._cluster_id:
                break
            if node not in avoid:
                patience = GRACE_SECONDS
            elif patience is None:
                # The others may be farther away. Time is kept for the call, in case they hang.
                patience = max(min(PROBE_SECONDS, left(end)) / 3, GRACE_SECONDS)
            await ask(status.leader_address)
        if not found:
            raise _none_answered(failures, self.database)
        return found

    async def _status(self, node: str, end: float, all_nodes: bool = False) -> Call[StatusResponse]:
        metadata = await self._metadata(end)
        metadata += (("calamus-routing", "1"),)
        lookout, began = self._lookout, time.monotonic()
        end = min(end, began + PROBE_SECONDS)
        request = StatusRequest(all_nodes=all_nodes)
        call = self._link(node).call("Cluster/Status", request, StatusResponse, end, metadata)

        def note_round_trip() -> None:
            if not isinstance(call.outcome(), Failure):
                lookout.note_round_trip(node, time.monotonic() - began)

        call.on_end(note_round_trip)
        return call

    async def _metadata(self, end: float) -> Metadata:
        metadata: Metadata = ()
        if self._cluster_id:
            metadata += (("calamus-cluster", self._cluster_id),)
            if self._era:
                metadata += (("calamus-era", str(self._era)),)
        if self._account is None:
            return metadata
        if not (token := _fresh(self._token)):
            async with Holding(self._signing_in, end):
                token = _fresh(self._token) or await self._sign_in(self._account, metadata, end)
        return (*metadata, ("authorization", f"Bearer {token}"))

    async def _sign_in(self, account: SignInRequest, metadata: Metadata, end: float) -> str:
        """Asks one node after the other. One that is slow may still answer while the next is asked."""
        done: Inbox[str] = self.io.inbox()
        calls: dict[str, Call[SignInResponse]] = {}
        failures: list[Failure] = []
        began, unasked = time.monotonic(), sorted(self.addresses(), key=lambda node: node != self._choice[0])

        def ask(node: str) -> None:
            limit = min(end, time.monotonic() + PROBE_SECONDS)
            calls[node] = self._link(node).call("Auth/SignIn", account, SignInResponse, limit, metadata)
            calls[node].on_end(lambda: done.put(node))

        while unasked or len(failures) < len(calls):
            if unasked:
                ask(unasked.pop(0))
            try:
                node = await done.get(min(PROBE_SECONDS, left(end) / 3) if unasked else None)
            except TimeoutError:
                continue
            outcome = calls[node].outcome()
            if not isinstance(outcome, Failure):
                self._token = (outcome.token, began + outcome.lifetime_ms / 2000)
                return outcome.token
            failures.append(outcome)
            if outcome.reason == "bad_credentials":
                break
        raise _none_answered(failures, self.database)

    def _link(self, node: str) -> Link:
        with self._lock:
            if self._closed:
                raise closed()
            if node not in self._links:
                self._links[node] = self.io.link(node, self._tls, self.database)
            return self._links[node]


def _is_older(status: NodeStatus) -> bool:
    """A user without the privilege `status` sees no release."""
    return status.version.startswith("0.1.")


def _is_upgraded_voter(status: NodeStatus) -> bool:
    can_forward = status.working and status.leader != ""
    return status.version != "" and not _is_older(status) and status.voter and can_forward


def _fresh(held: tuple[str, float]) -> str:
    return held[0] if left(held[1]) else ""


def _none_answered(failures: list[Failure], database: str | None) -> Failure:
    """The failure of a search or a sign-in. The caller's own request was not sent."""
    failures = [failure.for_database(database) for failure in failures]
    if database and {failure.reason for failure in failures} - {"unimplemented"} == {"other_cluster"}:
        return reused_name(database)
    for failure in failures:
        if not failure.retryable or failure.reason in ("bad_token", "slow_down"):
            return Failure(failure.reason, failure.message, failure.node, failure.retryable)
    why = "; ".join(failure.message for failure in failures)
    return Failure("unreachable", f"no node answered: {why}; check the addresses, `certs`, and that the nodes run")
