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


@pytest.fixture(scope="module")
def module_pool(shared_pool):
    """Idle ranks keep polling, which would slow down the files that follow."""
    yield shared_pool
    shared_pool.restart()


@pytest.fixture
def pool(module_pool):
    """Every process group leaves a polling thread. Hundreds of them would occupy all cores."""
    yield module_pool
    module_pool.restart_after(MAX_CALLS)
