"""The gloo groups that offbeat makes, on real ranks."""

import os
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N

from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.join.process_group import _acquire_groups


def open_groups(rank):
    """Return gloo's setting when each group was made, and the sums over those groups."""
    seen, world = [], dist.group.WORLD
    create = dist.ProcessGroupGloo.__init__

    def record(*arguments, **options):
        seen.append(os.environ.get("GLOO_SOCKET_IFNAME"))
        assert seen[-1] == "lo"  # before it could listen anywhere else
        create(*arguments, **options)

    with patch.dict(os.environ, NCCL_SOCKET_IFNAME="=lo,nowhere0"):
        del os.environ["GLOO_SOCKET_IFNAME"]
        with patch.object(dist.ProcessGroupGloo, "__init__", record):
            opened = [
                groups.open_host_group(),
                groups.borrow_group([list(range(N))], world),
                groups.connect_by_gloo(world, groups.open_store("test")),
                _acquire_groups(world).control,
            ]
        assert "GLOO_SOCKET_IFNAME" not in os.environ
    sums = [torch.ones(1) for _ in opened]
    for group, tensor in zip(opened, sums, strict=True):
        group.allreduce([tensor]).wait()
    return seen, [tensor.item() for tensor in sums]


@pytest.mark.wide
def test_each_kind_of_group_uses_the_interface_of_nccl(pool):
    pool.restart()
    assert pool.run(open_groups) == [(["lo"] * 5, [N] * 4)] * N
    pool.restart()
