"""The options with which tests run each server method."""

from offbeat.algorithms.server import ALGORITHMS

N = 8
# Every registered method must have a row.
METHODS = {
    "pure": {},
    "random": {},
    "shuffled": {},
    "shuffle-once": {"wait": 3},
    "minibatch": {},
    "random-reshuffling": {"batch": 2},
    "shuffle-once-sgd": {},
    "sgd": {},
    "delay-adaptive": {"concurrency": 4},
    "rennala": {"batch": 3},
    "ringmaster": {"threshold": 12, "stop_stale": True},
    "rescaled": {},
    "ringleader": {},
    "ssp": {"staleness": 2},
    "easgd": {"period": 3, "alpha": 0.3, "lr": 0.2},
    "fedbuff": {"buffer": 3},
    "fedasync": {"weight": "hinge"},
    "local-sgd": {},
    "fedavg": {},
    "fedavgm": {"momentum": 0.5},
    "fedadam": {"eps": 1.0, "beta1": 0.5},
    "diloco": {"momentum": 0.5, "dylu": True},
    "async-local-sgd": {
        "momentum": 0.5, "power": 0.5, "discard": 30, "buffer": 2, "sample_shards": True
    },
    "delayed-nesterov": {
        "buffer": 4, "c": 0.1, "momentum": 0.5, "grace_s": 0.3, "charged": False, "dylu": True,
    },
    "dylu": {"momentum": 0.5, "lr": 0.2},  # its buffer of n updates makes it slower
    "look-ahead": {"momentum": 0.5, "grace_s": 0.2},
    "decoupled-diloco": {
        "momentum": 0.5, "quorum": 3, "fragments": 2, "overlap": 1, "alpha": 0.3,
    },
    "streaming-diloco": {"momentum": 0.5, "fragments": 3},
    "eager-diloco": {"momentum": 0.5},
    "heloco": {"momentum": 0.5, "grace_s": 0.2},
    "muloco": {"momentum": 0.5},
    "dipaco": {"momentum": 0.5, "quorum": 0.7},
    "demo": {"beta": 0.5},
    "savic": {"lr": 0.1, "steps": 3},
    "clip-local-gdj": {"scale": 1.0, "c0": 8.0, "c1": 0.1, "steps": 3, "cohort": 6},
    "clipped-rr-cli": {"scale": 0.3, "c0": 8.0, "c1": 0.1, "steps": 3, "cohort": 3},
    "curriculum": {"lr": 0.1, "steps": 4, "ramp": 9.0},
    "qsr": {"base": 2, "alpha": 0.5},
    "adiana": {"smooth": 1.0, "mu": 0.5, "compressor": "randk(2, unbiased=true)", "boost": 20.0},
    "5gcs": {
        "smooth": 1.0, "mu": 0.5, "compressor": "randk(0.6, unbiased=true)", "cohort": 6,
    },
    "byz-marina": {
        "lr": 0.2, "p": 0.2, "clip": 2.0, "cohort": 5, "compressor": "randk(0.6, unbiased=true)",
    },
    "ist": {"lr": 0.3, "steps": 2, "cohort": 6},
    "consensus-admm": {"rho": 0.5},
    "scaffnew": {"p": 0.3, "lr": 0.2},
    "scaffold": {"lr": 0.1, "steps": 3, "cohort": 6},
    "tamuna": {"p": 0.3, "lr": 0.2, "cohort": 6, "owners": 3},
    "robust": {
        "method": "clip-local-gdj(1.0, c0=8.0, c1=0.1, steps=3, cohort=6)",
        "aggregator": "bucketing(2, trimmed-mean)", "clip": 2.0,
    },
    "ranked": {"method": "clip-local-gdj(1.0, c0=8.0, c1=0.1, steps=3, cohort=6)", "best": 4},
    "l-svrg": {"lr": 0.2, "p": 0.3, "cohort": 3},
    "page": {"lr": 0.2, "p": 0.3, "cohort": 6},
    "sampled-sgd": {
        "smooth": 1.0, "mu": 0.5, "batch": 3, "draw": "curvature", "curvatures": [1.0, 1.5] * 4,
    },
    "halos": {"region_lr": 0.1, "region_momentum": 0.5, "region_buffer": 2, "push": 3, "lr": 0.5},
    "asgrad": {"lr": 0.4},
    "shuffled-auto": {"lr": 0.4},  # of the mean of N gradients
    "delayed-nesterov-auto": {"lr": 0.2},
}  # fmt: skip
# The work for methods whose job is more than one gradient.
WORKS = {
    name: "local-steps(momentum(lr=0.2, beta=0.3), steps=3)"
    for name in (
        *("local-sgd", "diloco", "async-local-sgd", "delayed-nesterov"),
        *("look-ahead", "decoupled-diloco", "halos", "streaming-diloco", "eager-diloco"),
        *("heloco", "qsr", "fedavg", "fedavgm", "fedadam", "dylu", "delayed-nesterov-auto"),
    )
}
WORKS["dipaco"] = f"path-steps('{WORKS['diloco'][:-1]}, fresh=true)')"
WORKS["muloco"] = f"compressed('quantile(2)', '{WORKS['diloco']}', feedback='ef14')"

WITHOUT_LR = {
    *("qsr", "clip-local-gdj", "clipped-rr-cli", "adiana", "5gcs", "robust", "ranked"),
    *("consensus-admm", "sampled-sgd"),
}


def make(name, **more):
    lr = {} if name in WITHOUT_LR else {"lr": 0.05}
    return ALGORITHMS[name](**{**lr, **METHODS[name], **more})
