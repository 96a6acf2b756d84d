"""Makes every kind of collective call, and saves the results as OUT/RANK.pt."""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.nn.functional as differentiable
from torch.distributed.device_mesh import init_device_mesh

VARIABLES = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "ROLE_RANK"


def make_calls(group):
    rank, size = dist.get_rank(group), dist.get_world_size(group)
    members = dist.get_process_group_ranks(group)
    root, generator = members[-1], torch.Generator().manual_seed(rank)

    def draw(*shape):
        return torch.randint(1, 5, shape, generator=generator).float()

    for count in 0, 7, 50_001:
        for name in "SUM", "PRODUCT", "MIN", "MAX":
            dist.all_reduce(tensor := draw(count), getattr(dist.ReduceOp, name), group)
            yield tensor
        dist.broadcast(tensor := draw(count, 2), root, group)
        yield tensor
    for dtype in torch.bfloat16, torch.int64, torch.uint8, torch.bool:
        dist.all_reduce(tensor := (draw(3, 4) - 1).to(dtype), group=group, async_op=True).wait()
        yield tensor
    dist.reduce(tensor := draw(5), root, group=group)
    yield tensor if dist.get_rank() == root else None
    dist.all_gather(parts := [draw(2, 3) for _ in members], draw(2, 3), group)
    yield parts
    dist.all_gather_into_tensor(tensor := draw(2 * size), draw(2), group)
    yield tensor
    dist.reduce_scatter_tensor(tensor := draw(2), draw(2 * size), group=group)
    yield tensor
    dist.all_to_all_single(tensor := draw(2 * size), draw(2 * size), group=group)
    yield tensor
    parts = [draw(3) for _ in members] if dist.get_rank() == root else None
    dist.gather(draw(3), parts, root, group)
    yield parts
    dist.scatter(tensor := draw(3), parts, root, group)
    yield tensor
    dist.all_gather_object(objects := [None] * size, list(range(rank)), group)
    yield objects
    dist.broadcast_object_list(objects := [rank, {"lr": rank / 3}], root, group)
    yield objects
    if size == dist.get_world_size():  # gloo fails on a subgroup
        gathered = torch.cat(differentiable.all_gather(features := draw(2).requires_grad_(), group))
        yield torch.autograd.grad((gathered ** (rank + 1)).sum(), features)
    if "send" in sys.argv:
        receiving = dist.irecv(tensor := draw(4), members[rank - 1], group, tag=3)
        dist.send(draw(4), members[(rank + 1) % size], group, tag=3)
        receiving.wait()
        yield tensor
        for member in members[1:]:  # the first member receives from any
            if dist.get_rank() == member:
                dist.send(draw(2), members[0], group)
            if rank == 0:
                yield dist.recv(tensor := draw(2), group=group), tensor
            dist.barrier(group)
    outputs = [[draw(2), draw(3)] for _ in members]
    dist.all_gather_coalesced(outputs, [draw(2), draw(3)], group)
    yield outputs
    dist.monitored_barrier(group, timedelta(minutes=5))
    dist.barrier(group)


def main():
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    results = list(make_calls(dist.group.WORLD))
    for ranks in [0, 2], [0, 1], list(range(size)):
        group = dist.new_group(ranks)
        if group != dist.GroupMember.NON_GROUP_MEMBER:
            results += make_calls(group)
    results += make_calls(init_device_mesh("cpu", (size,)).get_group())
    out = Path(sys.argv[1])
    out.mkdir(exist_ok=True)
    variables = {name: os.environ[name] for name in VARIABLES}
    torch.save({"results": results, "variables": variables}, out / f"{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
