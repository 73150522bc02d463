"""Tag-based invalidation: one write invalidates every cached value that has a given tag.

Each tag is stored in the cache under a reserved key of its own. The version of that key is the
tag's *generation*. A tagged value is stored with the generations that its tags had when it was
written. They are appended to the value's content type, after the separator TAGS. The value counts
as missing as soon as any of its tags has a different generation, or no longer exists.

`invalidate` overwrites the tag's key. The coherence protocol invalidates every cached copy of that
key before it acknowledges the write. From then on no node serves a value with the old generation,
no matter which nodes still hold copies of the value. The public API calls this operation `forget`.

Every value must pass through one of the `verify` functions before a client sees it.

If a node cannot reach a tag's home, the client reads the tag there (`check`), and repeats its
request with the tag's *state*. That read is part of the client's call, so it sees every `forget`
that returned before the call. The node must not read the tag from the backing store instead,
because only the home would notice that the store has lost a `forget`.
"""

import asyncio
import base64
import functools
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

import msgspec

from dss.base import limits
from dss.base.errors import Invalid
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, PUT, TAG_KEY_PREFIX, TAGS
from dss.server.services.cache.errors import UnreachedTag, to_error
from dss.server.services.cache.service import CacheService

INVALIDATED: Final = CacheResult(0, 404, "not_found", "no such key")
"""The result that replaces a value with an invalidated tag. Callers compare it by identity."""
RETRIES_MAX: Final = 8
"""How many times an operation may delete a value whose tag was invalidated, and then retry.

One retry is normally enough. More are needed in two cases. The deletion fails if another client
first increments the value or changes its TTL, because the deletion is conditional on the value's
version. Another client may also store a new value whose tag is already invalidated.
"""

Generations = dict[str, int]
"""Maps each tag's name to its generation: a version number that changes whenever the tag is
invalidated.
"""


class TagState(msgspec.Struct, frozen=True, array_like=True):
    """What a client has read at a tag's home."""

    tag: str
    current: int
    """The tag's generation, or 0 if it did not exist."""
    checked: int
    """A generation that had been created before the read."""

    def decides(self, generation: int) -> bool:
        """Return False if `generation` may have been created after the read."""
        return generation <= max(self.current, self.checked)


States = Mapping[str, TagState]
NO_STATES: Final[States] = MappingProxyType({})

_encode = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(Generations)


# --- encoding -------------------------------------------------------------------------------


def encode_generations(generations: Generations) -> str:
    """Encode a mapping from tag names to their version numbers as URL-safe text."""
    return base64.urlsafe_b64encode(_encode(generations)).decode()


def decode_generations(text: str) -> Generations:
    """Decode URL-safe text into a mapping from cache tags to their generations (version numbers).

    Empty text means no tags.
    """
    return _decoder.decode(base64.urlsafe_b64decode(text)) if text else {}


def decode_states(texts: Sequence[str]) -> States:
    """Decode the results of `check`, or raise Invalid. The last state of each tag counts."""
    if not texts:
        return NO_STATES
    try:
        states = [msgspec.msgpack.decode(base64.urlsafe_b64decode(t), type=TagState) for t in texts]
    except ValueError, RecursionError, msgspec.DecodeError:
        raise Invalid(
            "a tag state must be the `state` of a check-tag response", field="tag_states"
        ) from None
    return {state.tag: state for state in states}


def tagged_content_type(content_type: str, generations: Generations) -> str:
    """Append a value's cache tags to its content type, which is where tags are stored.

    Each tag is stored with its generation (its current version number), so that a later
    invalidation can be detected.
    """
    return f"{content_type}{TAGS}{encode_generations(generations)}" if generations else content_type


@functools.lru_cache(maxsize=4_096)
def split_content_type(stored: str) -> tuple[str, Generations]:
    """Split the output of `tagged_content_type` into the content type and the tags' versions."""
    content_type, _, encoded = stored.partition(TAGS)
    return content_type, decode_generations(encoded)


# --- reading --------------------------------------------------------------------------------


async def check(service: CacheService, tag: str, generation: int) -> str:
    """Return a tag's encoded state. If `generation` is 0, create the tag unless it exists."""
    result = await service.read(TAG_KEY_PREFIX + tag)
    if result.status >= 400 and result.status != 404:
        raise to_error(result)
    current = result.version
    if not current and not generation:
        current = (await current_generations(service, [tag]))[tag]
    return base64.urlsafe_b64encode(_encode(TagState(tag, current, generation))).decode()


def _unreached(result: CacheResult, tag: str, generation: int) -> CacheResult:
    return UnreachedTag(**msgspec.structs.asdict(result), tag=tag, generation=generation)


async def verify(
    service: CacheService, result: CacheResult, states: States = NO_STATES
) -> CacheResult:
    """Check that none of a value's tags was invalidated, and return what a client may see.

    Returns:
        The value, without the tag data that is stored in its content type; INVALIDATED if a tag has
        been invalidated; or the failed result of reading a tag.
    """
    if TAGS not in result.content_type:
        return result
    return (await verify_many(service, [result], states))[0]


def verify_locally(service: CacheService, result: CacheResult) -> CacheResult | None:
    """Check a value for invalidated tags, as `verify` does, without contacting another node.

    Return None if the check needs a tag whose current version is not cached on this node.
    """
    content_type, generations = split_content_type(result.content_type)
    for tag, generation in generations.items():
        line = service.lookup(TAG_KEY_PREFIX + tag)
        if line is None:
            return None
        if line.version != generation:
            return INVALIDATED
    return msgspec.structs.replace(result, content_type=content_type)


async def verify_many(
    service: CacheService, results: Sequence[CacheResult], states: States = NO_STATES
) -> list[CacheResult]:
    """Check several values for invalidated tags, as `verify` does, reading each tag only once."""
    splits = [split_content_type(result.content_type) for result in results]
    reads: dict[str, CacheResult | asyncio.Future[CacheResult]] = {}
    for tag in dict.fromkeys(tag for _, generations in splits for tag in generations):
        line = service.lookup(TAG_KEY_PREFIX + tag)
        hit = None if line is None else CacheResult(0, 200, version=line.version)
        reads[tag] = hit or service.read(TAG_KEY_PREFIX + tag)
    current = {
        tag: read if isinstance(read, CacheResult) else await read for tag, read in reads.items()
    }
    return [
        compare_generations(result, *split, current, states)
        for result, split in zip(results, splits, strict=True)
    ]


def compare_generations(
    result: CacheResult,
    content_type: str,
    generations: Generations,
    current: Mapping[str, CacheResult],
    states: States = NO_STATES,
) -> CacheResult:
    """Return what a client may see of a tagged value, given the `current` read of each tag."""
    for tag, generation in generations.items():
        line = current[tag]
        if line.home:
            if tag not in states or not states[tag].decides(generation):
                return _unreached(line, tag, generation)
            line = CacheResult(0, 200, version=states[tag].current)
        if line.status >= 400 and line.status != 404:
            return line
        if line.version != generation:
            return INVALIDATED
    return msgspec.structs.replace(result, content_type=content_type) if generations else result


async def require_verifiable(service: CacheService, key: str, states: States) -> None:
    """Raise DssError if the value of `key` cannot be verified without a further tag state.

    A write that verifies its value afterwards calls this first, while a refusal has no effect.
    """
    visible = await verify(service, service.read_local(key) or await service.read(key), states)
    if visible.status >= 500:
        raise to_error(visible)


async def delete_if_invalidated(
    service: CacheService, key: str, states: States = NO_STATES
) -> bool:
    """Delete the value of `key` if one of its tags was invalidated, and return True in that case.

    The deletion is conditional on the value's version, so a concurrent write survives.

    Raises:
        DssError: a tag could not be read.
    """
    stored = await service.read(key)
    visible = await verify(service, stored, states)
    if visible is not INVALIDATED:
        if visible.status >= 400 > stored.status:
            raise to_error(visible)
        return False
    await service.write(key, DELETE, if_match=(stored.version,))
    return True


# --- writing --------------------------------------------------------------------------------


async def current_generations(
    service: CacheService, tags: Iterable[str], states: States = NO_STATES
) -> Generations:
    """Return each tag's current generation (version number), creating tags that do not exist.

    When a client loads a value from its source, call this before the load starts. If a tag is
    invalidated during the load, the loaded value then counts as invalidated too.

    Raises:
        DssError: a tag could not be read or created.
    """
    distinct = list(dict.fromkeys(tags))
    if not distinct:
        return {}
    generations = await asyncio.gather(*(_generation(service, tag, states) for tag in distinct))
    return dict(zip(distinct, generations, strict=True))


async def _generation(service: CacheService, tag: str, states: States) -> int:
    key = TAG_KEY_PREFIX + tag
    line = service.lookup(key)
    if line is not None:
        return line.version
    result = await service.read(key)
    if result.status == 404:
        ttl_ms = limits.CACHE_TAG_MS
        result = await service.write(key, PUT, ttl_ms=ttl_ms, if_none_match=(ANY_VERSION,))
    if result.home:
        if tag in states and states[tag].current > 0:
            return states[tag].current
        result = _unreached(result, tag, 0)
    # A 412 means that another client created the tag first. The result has that client's version.
    if result.status >= 400 and result.status != 412:
        raise to_error(result)
    return result.version


async def invalidate(service: CacheService, tags: Iterable[str]) -> None:
    """Invalidate every value that has any of these tags.

    Raises:
        DssError: a tag could not be written. The other tags may have been invalidated.
    """
    ttl_ms = limits.CACHE_TAG_MS
    writes = [
        service.write(TAG_KEY_PREFIX + tag, PUT, ttl_ms=ttl_ms) for tag in dict.fromkeys(tags)
    ]
    for write in writes:
        result = await write
        if result.status >= 400:
            raise to_error(result)
