"""Tags: cached values that are forgotten together.

A tag is a cache line of its own, at a key that no user is told of. Its version is the tag's
*generation*. A tagged value carries the generations that its tags had, behind the mark TAGS in its
stored content type, and counts as missing as soon as one of them is another one.

`forget` writes the tag's line anew. The protocol destroys all copies of it first, so from the
acknowledgement on nobody reads a value of that tag, wherever copies of the value are.

Whatever gives a value to a client goes through `seen` first. What must not live here: routes, ops.
"""

from __future__ import annotations

import asyncio
import base64
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from dss.api.cache_shapes import failure
from dss.base import limits
from dss.base.errors import Conflict, Invalid
from dss.core.mesi.effects import CacheResult
from dss.core.mesi.messages import ANY_VERSION, DELETE, PUT, TAGS
from dss.services.cache.service import CacheService

PREFIX: Final = "\0tag:"
"""How the keys of the tags' lines begin."""
FORGOTTEN: Final = CacheResult(0, 404, "not_found", "no such key")
_encode = msgspec.msgpack.Encoder().encode

Generations = dict[str, int]
_decoder: Final = msgspec.msgpack.Decoder(Generations)


# --- generations as text ------------------------------------------------------------------------


def marked(content_type: str, generations: Generations) -> str:
    """The content type to be stored."""
    return f"{content_type}{TAGS}{_pack(generations)}" if generations else content_type


def claim_text(number: int, generations: Generations) -> str:
    """A claim as clients have it, with the generations that its value is to get."""
    return f"{number}.{_pack(generations)}" if generations else str(number)


def claim_of(text: str) -> tuple[int, Generations]:
    """The reverse. Raises Invalid."""
    number, _, packed = text.partition(".")
    try:
        claim, generations = int(number), _unpack(packed)
    except (ValueError, msgspec.DecodeError):
        claim, generations = 0, {}
    if not 0 < claim < 2**63:
        raise Invalid("claim: expected the text that a claim was answered with", field="claim")
    return claim, generations


def _pack(generations: Generations) -> str:
    return base64.urlsafe_b64encode(_encode(generations)).decode()


def _unpack(text: str) -> Generations:
    return _decoder.decode(base64.urlsafe_b64decode(text)) if text else {}


# --- reading --------------------------------------------------------------------------------


def seen_here(service: CacheService, found: CacheResult) -> CacheResult | None:
    """What a user may see of a value: FORGOTTEN, or the value without its mark. None: a home has to
    be asked first."""
    content_type, generations = _mark_of(found.content_type)
    for tag, generation in generations.items():
        line = service.lookup(PREFIX + tag)
        if line is None:
            return None
        if line.version != generation:
            return FORGOTTEN
    return msgspec.structs.replace(found, content_type=content_type)


async def seen(service: CacheService, found: CacheResult) -> CacheResult:
    """The same of any answer; where a tag's home does not answer, its failure."""
    return found if TAGS not in found.content_type else (await seen_all(service, [found]))[0]


async def seen_all(service: CacheService, found: Sequence[CacheResult]) -> list[CacheResult]:
    """The same of many: each tag is asked for once, and not at all where this node has a copy."""
    marks = [_mark_of(answer.content_type) for answer in found]
    now: dict[str, CacheResult | asyncio.Future[CacheResult]] = {}
    for tag in dict.fromkeys(tag for _, generations in marks for tag in generations):
        line = service.lookup(PREFIX + tag)
        here = None if line is None else CacheResult(0, 200, version=line.version)
        now[tag] = here or service.read(PREFIX + tag)
    lines = {tag: one if isinstance(one, CacheResult) else await one for tag, one in now.items()}
    return [_judge(answer, *mark, lines) for answer, mark in zip(found, marks, strict=True)]


def _judge(
    found: CacheResult,
    content_type: str,
    generations: Generations,
    lines: Mapping[str, CacheResult],
) -> CacheResult:
    for tag, generation in generations.items():
        line = lines[tag]
        if line.status >= 400 and line.status != 404:
            return _of_tag(line, tag)
        if line.version != generation:
            return FORGOTTEN
    return msgspec.structs.replace(found, content_type=content_type) if generations else found


@functools.lru_cache(maxsize=4_096)
def _mark_of(content_type: str) -> tuple[str, Generations]:
    """What a stored content type says: the user's, and the tags."""
    plain, _, text = content_type.partition(TAGS)
    return plain, _unpack(text)


def _of_tag(failed: CacheResult, tag: str) -> CacheResult:
    """Its message speaks of the tag, and not of the key that the tag's line has."""
    message = failed.message.replace(f"key {PREFIX + tag!r}", f"tag {tag!r}")
    return msgspec.structs.replace(failed, message=message)


async def drop_forgotten(service: CacheService, key: str) -> bool:
    """Delete the value of `key` if it was forgotten; whether it was. A newer one stays.

    Raises:
        DssError: a tag's home does not answer.
    """
    found = await service.read(key)
    visible = await seen(service, found)
    if visible is not FORGOTTEN:
        if visible.status >= 400 > found.status:
            raise failure(visible)
        return False
    await service.write(key, DELETE, if_match=(found.version,))
    return True


# --- writing --------------------------------------------------------------------------------


async def take(service: CacheService, tags: Iterable[str]) -> Generations:
    """The tags' generations, for a value that is read from its source after this.

    Raises:
        Conflict: `feature_level`, a cache node would not heed them.
        DssError: a tag's home does not answer.
    """
    wanted = list(dict.fromkeys(tags))
    if not wanted:
        return {}
    _require_all(service)
    found = await asyncio.gather(*(_generation(service, tag) for tag in wanted))
    return dict(zip(wanted, found, strict=True))


async def _generation(service: CacheService, tag: str) -> int:
    key = PREFIX + tag
    line = service.lookup(key)
    if line is not None:
        return line.version
    answer = await service.read(key)
    if answer.status == 404:
        life = limits.CACHE_TAG_MS
        answer = await service.write(key, PUT, ttl_ms=life, if_none_match=(ANY_VERSION,))
    if answer.status >= 400 and answer.status != 412:  # else another one has made it meanwhile
        raise failure(_of_tag(answer, tag))
    return answer.version


async def forget(service: CacheService, tags: Iterable[str]) -> None:
    """All values that have one of these tags count as missing from now on. Raises as `take`."""
    _require_all(service)
    life = limits.CACHE_TAG_MS
    writes = {tag: service.write(PREFIX + tag, PUT, ttl_ms=life) for tag in tags}
    for tag, written in writes.items():
        answer = await written
        if answer.status >= 400:
            raise failure(_of_tag(answer, tag))


def _require_all(service: CacheService) -> None:
    if not service.knows_claims:
        raise Conflict(
            "feature_level",
            "a cache node of an older release does not know tags: nothing was done; upgrade all "
            "nodes first",
        )
