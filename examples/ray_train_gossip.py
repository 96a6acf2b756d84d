"""The training function of torchrun_gossip.py on four workers of Ray Train.

    pip install "ray[train]"
    python examples/ray_train_gossip.py --out /shared/runs/gossip

Ray Train creates the process group, and restarts all workers if one fails. The model must not go
through ``ray.train.torch.prepare_model``, which would wrap it in DistributedDataParallel.
"""

import ray
import torchrun_gossip
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, get_device

ray.cloudpickle.register_pickle_by_value(torchrun_gossip)  # other machines lack that file

parser = torchrun_gossip.parser
parser.add_argument("--gpu", action="store_true", help="give each worker a GPU, and use NCCL")
parser.add_argument("--cpus", type=float, default=1, help="CPUs to reserve for each worker")
args = parser.parse_args()
args.out = args.out.resolve()  # the workers have another working directory

resources = {"CPU": args.cpus, "GPU": int(args.gpu)}
# [trainer]
trainer = TorchTrainer(
    lambda: torchrun_gossip.train(args, get_device()),
    scaling_config=ScalingConfig(num_workers=4, use_gpu=args.gpu, resources_per_worker=resources),
    run_config=RunConfig(storage_path=str(args.out), failure_config=FailureConfig(max_failures=3)),
)
trainer.fit()
# [end]
