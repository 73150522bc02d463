"""The payload file format, and the store that writes, finds and deletes those files."""

import errno
import os

import pytest

from dss.base.errors import CorruptData
from dss.server.storage.files import OsFile, OsFiles
from dss.server.storage.payloads import (
    PayloadFile,
    PayloadStore,
    decode_file,
    encode_file,
    file_name,
)

GROUP = 16
PAYLOADS = {sequence: b"payload %d" % sequence for sequence in (3, 4, 6, 7, 9)}
PAGE_BYTES = 300
"""Two of these payloads fill a page."""
GOOD = b"".join(encode_file(GROUP, 2, 10, PAYLOADS, PAGE_BYTES))
NAME = file_name(GROUP, 2, 10)


def open_store(folder):
    store = PayloadStore(OsFiles(str(folder)))
    store.page_bytes = PAGE_BYTES
    return store


def write(folder, after, through, generation=0, group=GROUP):
    file = PayloadFile(group, after, through, generation)
    open_store(folder).write(file, {through: b"x"})
    return file.name


def read_all(folder):
    """Open the group's only file. Return its intact payloads, and whether damage was reported."""
    store = open_store(folder)
    [file] = store.open_group(GROUP)
    pages = list(store.read_pages(file, range(len(file.ends))))
    intact = [page for page in pages if not isinstance(page, CorruptData)]
    return {n: page[n] for page in intact for n in page}, file.damaged or intact != pages


def damaged_copies():
    for at in range(len(GOOD)):
        yield GOOD[:at]
        for mask in (0x01, 0x80, 0xFF):
            yield GOOD[:at] + bytes([GOOD[at] ^ mask]) + GOOD[at + 1 :]
    yield bytes(len(GOOD))
    yield GOOD + b"\0"


def test_written_file__is_read_back_page_by_page_after_a_restart(tmp_path):
    open_store(tmp_path).write(PayloadFile(GROUP, 2, 10, 0), PAYLOADS)
    assert (os.listdir(tmp_path), (tmp_path / NAME).read_bytes()) == ([NAME], GOOD)
    store = open_store(tmp_path)
    [file] = store.open_group(GROUP)
    assert [list(page) for page in store.read_pages(file, [1, 2])] == [[6, 7], [9]]
    assert [file.page_after(sequence) for sequence in (2, 4, 6, 7, 9)] == [0, 1, 1, 2, 3]
    assert read_all(tmp_path) == (PAYLOADS, False)


@pytest.mark.parametrize("payloads", [{}, PAYLOADS, {5: bytes(100_000)}], ids=len)
def test_encoded_file__decodes_to_its_range_and_payloads(payloads):
    assert decode_file(GROUP, b"".join(encode_file(GROUP, 2, 10, payloads))) == (2, 10, payloads)


def test_any_truncation_or_changed_byte__fails_decoding():
    for data in damaged_copies():
        with pytest.raises(ValueError, match=r"checksum mismatch|page table is missing"):
            decode_file(GROUP, data)


def test_any_truncation_or_changed_byte__is_reported_and_no_wrong_payload_is_read(tmp_path):
    for data in damaged_copies():
        (tmp_path / NAME).write_bytes(data)
        found, damaged = read_all(tmp_path)
        assert damaged
        assert found.items() <= PAYLOADS.items()


def test_one_damaged_page__the_other_pages_stay_readable(tmp_path):
    (tmp_path / NAME).write_bytes(GOOD.replace(b"payload 6", b"pAyload 6"))
    assert read_all(tmp_path) == ({n: PAYLOADS[n] for n in (3, 4, 9)}, True)


def test_two_pages_swapped__both_are_rejected_although_their_checksums_match(tmp_path):
    first, second, *rest = encode_file(GROUP, 2, 10, PAYLOADS, PAGE_BYTES)
    (tmp_path / NAME).write_bytes(b"".join([second, first, *rest]))
    assert read_all(tmp_path) == ({9: PAYLOADS[9]}, True)


@pytest.mark.parametrize(("group", "after"), [(GROUP + 1, 2), (GROUP, 1)])
def test_file_of_another_group_or_range_under_this_name__is_rejected(tmp_path, group, after):
    (tmp_path / NAME).write_bytes(b"".join(encode_file(group, after, 10, PAYLOADS)))
    assert read_all(tmp_path) == ({}, True)


def test_file_deleted_after_opening__each_page_is_an_error_that_names_it(tmp_path):
    (tmp_path / NAME).write_bytes(GOOD)
    store = open_store(tmp_path)
    [file] = store.open_group(GROUP)
    (tmp_path / NAME).unlink()
    assert [NAME in error.message for error in store.read_pages(file, range(3))] == [True] * 3


def test_crash_during_a_rewrite__superseded_files_are_deleted_and_neighbours_kept(tmp_path):
    for after, through, generation in ((10, 20, 0), (20, 30, 0), (10, 20, 1)):
        write(tmp_path, after, through, generation)
    kept = [write(tmp_path, 0, 10), write(tmp_path, 10, 30, 2), write(tmp_path, 30, 40)]
    assert [file.name for file in open_store(tmp_path).open_group(GROUP)] == kept
    assert sorted(os.listdir(tmp_path)) == kept


def test_files_of_an_earlier_cluster__are_deleted_for_the_new_group_only(tmp_path):
    write(tmp_path, 0, 10)
    other = write(tmp_path, 0, 10, group=GROUP + 1)
    (tmp_path / "notes.txt").touch()
    store = open_store(tmp_path)
    store.remove_group(GROUP)
    assert store.open_group(GROUP) == []
    assert sorted(os.listdir(tmp_path)) == [other, "notes.txt"]


@pytest.mark.parametrize("step", [(OsFile, "pwrite"), (OsFiles, "sync_dir")])
def test_disk_is_full__the_write_fails_and_leaves_no_file(tmp_path, monkeypatch, step):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(*step, fail)
    with pytest.raises(OSError, match="No space"):
        write(tmp_path, 0, 10)
    assert os.listdir(tmp_path) == []


def test_scattered_pages__are_read_although_the_pages_between_them_are_damaged(tmp_path):
    store, file = open_store(tmp_path), PayloadFile(GROUP, 0, 20, 0)
    payloads = {sequence: bytes([sequence]) * 10_000 for sequence in range(1, 21)}
    store.write(file, payloads)
    path = tmp_path / file.name
    path.write_bytes(path.read_bytes().replace(payloads[2], payloads[9]))
    assert list(store.read_pages(file, [0, 2, 18])) == [{n: payloads[n]} for n in (1, 3, 19)]
