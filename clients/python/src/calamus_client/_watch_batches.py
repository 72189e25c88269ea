"""Turns the messages of `Watch.WatchBatches` into the events of `Watch.Watch`. watch.proto has their layout."""

import io
from collections.abc import Iterator
from itertools import islice

from google.protobuf.message import DecodeError

from ._errors import Failure
from .v1 import watch_pb2 as pb


def unpack(message: pb.WatchResponse | pb.WatchBatchesResponse, node: str) -> list[pb.WatchResponse]:
    """Returns at least one event. Content of a later version becomes an event of no known kind."""
    if isinstance(message, pb.WatchResponse):
        return [message]
    try:
        events = [pb.WatchResponse(transaction=txn) for txn in _transactions(message.list)]
    except DecodeError:
        why = f"{node} sent a malformed batch; this is a defect: report it"
        raise Failure("out_of_order", why, node, retryable=False) from None
    return events or [message.single]


def _transactions(listed: pb.WatchBatchList) -> Iterator[pb.WatchTransaction]:
    follows = listed.follows
    for encoded in listed.batches:
        batch = pb.WatchBatch.FromString(encoded)
        if not _columns_agree(batch):
            raise DecodeError
        changes = _changes(batch)
        for txn_id, count in zip(batch.txn_ids, batch.change_counts, strict=True):
            yield pb.WatchTransaction(
                txn_id=txn_id,
                follows=follows,
                wall_time_micros=batch.wall_time_micros,
                trees=batch.trees,
                changes=islice(changes, count),
            )
            follows = txn_id


def _changes(batch: pb.WatchBatch) -> Iterator[pb.WatchChange]:
    others = iter(batch.other_changes)
    lengths = zip(batch.key_lengths, batch.value_lengths, strict=True)
    data = io.BytesIO(batch.keys_and_values)
    for put_tree in batch.put_trees:
        if put_tree == 0:
            yield next(others)
            continue
        key_length, value_length = next(lengths)
        put = pb.PutChange(key=data.read(key_length), value=data.read(value_length))
        yield pb.WatchChange(tree=put_tree - 1, put=put)


def _columns_agree(batch: pb.WatchBatch) -> bool:
    puts = sum(tree != 0 for tree in batch.put_trees)
    return (
        len(batch.change_counts) == len(batch.txn_ids)
        and sum(batch.change_counts) == len(batch.put_trees) == puts + len(batch.other_changes)
        and len(batch.key_lengths) == len(batch.value_lengths) == puts
        and sum(batch.key_lengths) + sum(batch.value_lengths) == len(batch.keys_and_values)
    )
