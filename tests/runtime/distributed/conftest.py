"""The ranks that the tests of this folder share."""

import pytest


@pytest.fixture(scope="session")
def pool():
    from gossip_ranks import N
    from ranks import RankPool

    ranks = RankPool(N)
    yield ranks
    ranks.close()
