"""The data structures of a queue partition, checked against simple models at tiny sizes."""

import random
from operator import attrgetter

import msgspec
import pytest
from msgspec.structs import replace

from dss.server.core.payloads import BUFFER_ENTRY_BYTES, PayloadBuffer, split_payloads
from dss.server.core.queues import blocks, dedup, index, keys
from dss.server.core.queues.blocks import Block, PackedBlock
from dss.server.core.queues.dedup import DedupIds, decode_chunk
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.keys import KeyOrder
from dss.server.core.queues.records import DELAYED, LEASED, NO_FAILURE, READY, Failure, Record
from dss.server.core.queues.sizes import Totals
from dss.server.core.queues.snapshots import LiveBlocks
from dss.server.core.queues.timers import Timers
from helpers.marks import slow_after

seeds = pytest.mark.parametrize("seed", slow_after(3, range(30)))


@pytest.fixture(autouse=True)
def tiny_sizes(monkeypatch):
    monkeypatch.setattr(index, "BLOCK_ROWS", 6)
    monkeypatch.setattr(keys, "CHUNK_ITEMS", 4)
    monkeypatch.setattr(dedup, "CHUNK_IDS", 3)


def test_block_with_extreme_values__is_the_same_after_packing():
    largest = {"q": 2**63 - 1, "Q": 2**64 - 1, "I": 2**32 - 1, "B": 9}
    block = Block()
    columns = {number: (1, largest[code]) for number, code in enumerate(blocks.TYPECODES)}
    block.insert(0, bytes((LEASED, DELAYED)), columns)
    copy = Block(msgspec.msgpack.decode(msgspec.msgpack.encode(block.pack()), type=PackedBlock))
    assert [copy.record(0), copy.record(1)] == [block.record(0), block.record(1)]
    assert (copy.record(1).key, copy.earliest()) == (2**64 - 1, (1, 1))


def test_block__reuses_its_packed_form_until_it_changes():
    block = Block()
    block.insert(0, bytes((DELAYED,)), {blocks.SEQUENCE: (4,), blocks.DUE: (7,)})
    packed = block.pack()
    block.shrink()
    assert (block.record(0).due_ms, block.pack() is packed) == (7, True)
    block.set(blocks.DUE, 0, 0)
    block.shrink()
    assert (block.record(0).due_ms, block.pack().present) == (0, 1 << blocks.SEQUENCE)


class IndexRun:
    """Applies random changes to the indexes of two queues, and to a dict of records for each."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.totals, self.timers = Totals(), Timers.empty()
        self.indexes = {name: self.new_index(name) for name in "ab"}
        self.models = {name: {} for name in "ab"}
        self.unused = []
        self.newest = 0

    def new_index(self, name):
        return MessageIndex(name, self.totals, self.timers, track_arrival=False)

    def record(self, sequence):
        pick = self.rng.choice
        return Record(
            sequence, 1, pick([0, 9]), pick([0, 3]), pick([0, 0, 5, 6, 90]),
            priority=pick([0, 0, 0, 9]), state=pick([READY, READY, DELAYED]),
        )  # fmt: skip

    def append(self, rows, model):
        first, self.newest = self.newest + 1, self.newest + self.rng.randint(1, 14)
        new = [self.record(sequence) for sequence in range(first, self.newest + 1)]
        columns = list(zip(*map(msgspec.structs.astuple, new), strict=True))[: blocks.FAILURE]
        states = bytes(blocks.state_code(one.state, one.priority) for one in new)
        rows.append(states, {number: each for number, each in enumerate(columns) if any(each)})
        model.update({one.sequence: one for one in new})

    def add(self, rows, model):
        for _ in range(min(4, len(self.unused))):
            record = self.record(self.unused.pop(self.rng.randrange(len(self.unused))))
            record.failure = self.rng.choice([NO_FAILURE, Failure(1, "x"), Failure(1, "y")])
            rows.add(record)
            model[record.sequence] = record

    def update(self, rows, model):
        for sequence in self.rng.sample(list(model), min(3, len(model))):
            other = self.record(sequence)
            model[sequence] = replace(model[sequence], state=other.state, due_ms=other.due_ms)
            rows.update(model[sequence])
            model[sequence].receipt_number = 0

    def lease(self, rows, model):
        ready = [one for one in model.values() if one.state == READY]
        ready.sort(key=lambda one: (-one.priority, one.sequence))
        span = rows.next_ready(self.rng.randint(1, 4))
        assert (span is None) == (not ready)
        if span is not None:
            leased = ready[: span.end - span.start]
            assert list(span.values(blocks.SEQUENCE)) == [one.sequence for one in leased]
            secret = self.rng.choice([0, 2**62 + 5])
            rows.lease(span, 50, secret)
            for one in leased:
                one.state, one.due_ms = LEASED, 50
                one.tries += 1
                one.receipt_number = secret or one.deliveries

    def remove(self, rows, model):
        for sequence in self.rng.sample(list(model), min(4, len(model))):
            if sequence in model:
                span = rows.find(sequence, self.rng.randint(1, 4))
                for removed in span.values(blocks.SEQUENCE):
                    self.unused.append(model.pop(removed).sequence)
                rows.remove(span)
            assert rows.get(sequence) is None

    def step(self):
        name = self.rng.choice("ab")
        change = self.rng.choice([self.append, self.add, self.update, self.lease, self.remove])
        change(self.indexes[name], self.models[name])
        if self.rng.random() < 0.1:
            self.reload(name)
        for name, rows in self.indexes.items():
            expected = sorted(self.models[name].values(), key=attrgetter("sequence"))
            after = self.rng.randint(0, self.newest)
            assert list(rows.in_order(reverse=True)) == expected[::-1]
            assert list(rows.records(after)) == [one for one in expected if one.sequence > after]
            assert rows.ready == sum(one.state == READY for one in expected)
            assert all(0 < len(block) <= index.BLOCK_ROWS for block in rows.blocks)
        assert self.totals.bytes == sum(one.size for one, _ in self.everything())

    def reload(self, name):
        old, new = self.indexes[name], self.new_index(name)
        for failure, count in old.failures.counted():
            new.failures.add(failure, 1, count)
        for block in old.blocks:
            new.load(block.pack())
        old.clear()
        self.indexes[name] = new

    def everything(self):
        return [(one, name) for name, model in self.models.items() for one in model.values()]


@seeds
def test_index_and_timers__match_a_dict_of_records(seed):
    run = IndexRun(seed)
    for _ in range(300):
        run.step()
        now_ms, limit = run.rng.choice([4, 5, 99]), run.rng.choice([None, 1, 3])
        due = sorted((one.due_ms, one.sequence, q) for one, q in run.everything() if one.due_ms)
        first_ms = due[0][0] if due else None
        expected = [(sequence, q) for at_ms, sequence, q in due if at_ms == first_ms <= now_ms]
        assert run.timers.log.first_due(now_ms, limit) == (
            first_ms if expected else 0,
            expected[:limit],
        )
        assert run.timers.log.next_ms() == first_ms
    for rows in run.indexes.values():
        rows.clear()
    assert (run.totals, run.timers.log.next_ms()) == (Totals(), None)


@seeds
def test_live_payloads__match_the_records_in_each_range(seed):
    run = IndexRun(seed)
    for _ in range(60):
        run.step()
        spilled = run.rng.randint(0, run.newest)
        live = LiveBlocks(spilled, [b.pack() for rows in run.indexes.values() for b in rows.blocks])
        bounds = sorted(run.rng.sample(range(1, run.newest + 9), 5))
        for after, end, usage in zip([0, *bounds], bounds, live.usage(bounds), strict=False):
            found = [
                one for one, _ in run.everything() if after < one.sequence <= min(end, spilled)
            ]
            size = sum(one.size + one.metadata_size + blocks.ROW_OVERHEAD_BYTES for one in found)
            assert usage == (len(found), size)
            assert live.sequences(after, end) == sorted(one.sequence for one in found)


def test_deadline_moves_earlier_many_times__the_timer_heap_stays_small():
    timers, block = Timers.empty().log, Block()
    for due_ms in range(5_000, 0, -1):
        timers.watch(block, "q", (due_ms, 1))
    assert len(timers.entries) < 100


@seeds
def test_key_order__matches_a_sorted_list_per_key(seed):
    rng, totals = random.Random(seed), Totals()
    order, model = KeyOrder(totals), {}
    for sequence in rng.sample(range(1, 601), 600):
        key = rng.randint(1, 3)
        if key not in model:
            order.set_head(key, sequence)
            model[key] = []
        elif rng.random() < 0.6:
            order.block(key, sequence)
            model[key] = sorted([*model[key], sequence])
        elif model[key] and rng.random() < 0.5:
            order.remove_blocked(key, model[key].pop(rng.randrange(len(model[key]))))
        elif model[key]:
            assert order.advance(key, order.heads[key]) == model[key].pop(0) == order.heads[key]
        else:
            assert order.advance(key, order.heads[key]) is None
            del model[key]
        assert {key: list(order.blocked(key)) for key in order.heads} == model
    for key, blocked in model.items():
        assert list(iter(lambda key=key: order.advance(key, order.heads[key]), None)) == blocked
    assert (order.heads, order.memory, totals) == ({}, 0, Totals())


@seeds
@pytest.mark.parametrize("collide", [False, True])
def test_dedup_ids__match_a_dict_whenever_expired_ids_are_removed(seed, collide, monkeypatch):
    if collide:
        monkeypatch.setattr(dedup, "_hash", len)
    rng, totals, window_ms = random.Random(seed), Totals(), 20
    ids, model, now_ms = DedupIds(totals), {}, 100
    for sequence in range(1, 600):
        now_ms += rng.choice([0, 0, 1, 4])
        since_ms, name = now_ms - window_ms, f"é{rng.randrange(25)}"
        model = {each: use for each, use in model.items() if use[1] > since_ms}
        assert ids.find(name, since_ms) == model.get(name, (None,))[0]
        if name not in model:
            ids.add([(name, sequence, now_ms)])
            model[name] = (sequence, now_ms)
        if rng.random() < 0.1:
            limit = rng.choice([None, 1, 4])
            removed = ids.expire(since_ms, limit)
            assert len(ids) == len(model) if limit is None else removed < limit + dedup.CHUNK_IDS
        if rng.random() < 0.05:
            chunks = ids.chunks()
            ids.clear()
            for chunk in chunks:
                ids.add(decode_chunk(chunk))
        assert list(ids.entries(since_ms)) == [(each, *use) for each, use in model.items()]
    ids.expire(now_ms, None)
    assert (ids.oldest_ms, ids.memory, totals) == (None, 0, Totals())


def test_dedup_memory__does_not_depend_on_the_hash_of_the_process(monkeypatch):
    def memory(hash_function):
        monkeypatch.setattr(dedup, "_hash", hash_function)
        ids = DedupIds(Totals())
        ids.add((str(number), number, 1) for number in range(1_000))
        return ids.memory

    assert memory(len) == memory(int)


def test_payload_buffer__eviction_keeps_the_payloads_added_during_the_spill():
    buffer = PayloadBuffer()
    buffer.add([1, 2], [b"a", b"bb"])
    buffer.add([5, 6, 7], [b"ccc", b"d", b"ee"])
    buffer.drop([1, 6])
    buffer.evict(2)
    buffer.drop([2])
    assert list(buffer.items()) == [(5, b"ccc"), (7, b"ee")]
    assert (buffer.spilled, buffer.newest, buffer.size) == (2, 7, 5)


def test_split_payloads__even_empty_payloads_fill_a_batch():
    batches = split_payloads(dict.fromkeys(range(5), b"").items(), 2 * BUFFER_ENTRY_BYTES)
    assert list(map(list, batches)) == [[0, 1], [2, 3], [4]]
