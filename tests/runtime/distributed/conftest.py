"""The ranks that the tests of this folder share."""

import pytest

MAX_CALLS = 20


@pytest.fixture(scope="session")
def shared_pool():
    from gossip_ranks import N
    from ranks import RankPool

    ranks = RankPool(N)
    yield ranks
    ranks.close()


@pytest.fixture
def pool(shared_pool):
    """Every process group leaves a polling thread. Hundreds of them would occupy all cores."""
    yield shared_pool
    shared_pool.restart_after(MAX_CALLS)
