"""The model check of the Redis pair's role changes."""

import pytest

from simulation.cache.pair import BUGS, Model


@pytest.mark.slow
def test_every_interleaving__keeps_the_write_and_heals():
    assert Model().check() > 10_000


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_safeguard_removed__the_model_finds_a_loss(bug):
    with pytest.raises(AssertionError, match=r"lost write|incomplete standby"):
        Model(bug).check()
